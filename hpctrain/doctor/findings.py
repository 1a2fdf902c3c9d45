"""The doctor's findings, and their table with a verdict."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum
from textwrap import TextWrapper

from hpctrain.base.printable import say
from hpctrain.errors import EnvironmentProblem
from hpctrain.version import __version__


class Status(Enum):
    """The severity of a finding."""

    OK = "ok"
    WARNING = "warning"  # it works, and slowly or not for everything
    PROBLEM = "problem"  # it will not work


@dataclass(frozen=True)
class Finding:
    """The result of one check.

    Attributes:
        evidence: lines of a log, shown after the `words`.
        advice: shown after these.
    """

    name: str
    status: Status
    words: str
    evidence: Sequence[str] = ()
    advice: str = ""


def show(findings: Sequence[Finding]) -> int:
    """Print the report; returns the exit code."""
    say(report(findings, min(shutil.get_terminal_size().columns, 120)))
    return EnvironmentProblem.exit_code if any(entry.status is Status.PROBLEM for entry in findings) else 0


def report(findings: Sequence[Finding], width: int) -> str:
    """The findings as an aligned table in lines of at most `width` characters, and a verdict."""
    column = max(len(entry.name) for entry in findings)
    lines = [f"hpctrain {__version__}", ""]
    for entry in findings:
        left = f"  {entry.status.value:<8} {entry.name:<{column}}  "
        indent = " " * len(left)
        wrapper = TextWrapper(max(width, 60), initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False)
        lines.append(left + wrapper.fill(entry.words).lstrip())
        lines += [f"{indent}| {line}" for line in entry.evidence]  # unwrapped, so that they can be searched for
        lines += wrapper.wrap(entry.advice)
    counts = {status: sum(entry.status is status for entry in findings) for status in Status}
    verdict = "something here will not work" if counts[Status.PROBLEM] else "ready"
    numbers = [
        f"{count} {status.value}{'s' if count > 1 else ''}"
        for status, count in counts.items()
        if count and status is not Status.OK
    ]
    return "\n".join([*lines, "", ", ".join([verdict, *numbers])])
