"""The table of a rehearsal, and the paragraphs below it."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

from hpctrain.base.formatting import listed
from hpctrain.rehearsal.compare import RunComparison, RunDifference
from hpctrain.rehearsal.launches import LaunchResult

_MOST_OBJECTS = 5


@dataclass(frozen=True)
class RehearsalRow:
    """The result of one comparison.

    Attributes:
        remark: a few words for the table.
        details: lines for below the table.
    """

    title: str
    result: Literal["ran", "same", "expected", "inexact", "not compared", "DIFFERENT", "FAILED"]
    remark: str
    details: Sequence[str] = ()

    @property
    def is_failure(self) -> bool:
        """Whether it makes the exit code 1."""
        return self.result in ("DIFFERENT", "FAILED")

    def __str__(self) -> str:
        return f"  {self.title:<21}{self.result:<14}{self.remark}"


def wrapped(text: str) -> list[str]:
    """A paragraph as lines."""
    return textwrap.wrap(text, 100, break_long_words=False, break_on_hyphens=False)


def different_row(title: str, differences: Sequence[RunDifference], cause: str, context: str = "") -> RehearsalRow:
    """The row that names the first step, the objects and the likely cause."""
    first = differences[0]
    details = [f"First difference at {first.place}{context}:"]
    for difference in differences[:_MOST_OBJECTS]:
        details.append(f"  {difference.name:<26} {difference.detail}".rstrip())
    details += wrapped(f"Likely cause: {cause}")
    return RehearsalRow(title, "DIFFERENT", f"at {first.place}: {first.name}", details)


def failed_row(title: str, launch: LaunchResult) -> RehearsalRow:
    """The row of a launch that has crashed or hung."""
    return RehearsalRow(title, "FAILED", launch.failure, last_output(launch))


def last_output(launch: LaunchResult) -> list[str]:
    """The details that show how a launch has ended."""
    return ["Its output ends with:", *(f"| {line}" for line in launch.output)]


def closeness(comparison: RunComparison, bits: str = "") -> str:
    """How well two runs without a difference agree."""
    if comparison.is_identical:
        return "bit for bit"
    if comparison.blind_from:
        return f"up to rounding{bits}, which could hide a mistake after {comparison.blind_from}"
    return f"up to rounding{bits}"


def closing_lines(rows: Sequence[RehearsalRow], notes: Sequence[str]) -> Iterator[str]:
    """All that follows the table."""
    for row in rows:
        if row.details:
            yield f"\n{row.title}:"
            yield from (f"  {line}" for line in row.details)
    yield ""
    for note in notes:
        yield from wrapped(f"note: {note}")
    if any(row.result == "DIFFERENT" for row in rows):
        yield "The runs do not agree."
    elif failed := [row.title for row in rows if row.result == "FAILED"]:
        yield f"The rehearsal is incomplete. Failed: {listed(failed)}."
    elif any(row.result == "inexact" for row in rows):
        yield "The script resumes from its own files, but not exactly."
    elif all(row.result in ("ran", "not compared") for row in rows):
        yield "It runs, but nothing could be compared."
    elif left_out := [row.title for row in rows if row.result == "not compared"]:
        yield f"The runs that were compared agree. Not compared: {listed(left_out)}."
    elif any(row.result == "expected" for row in rows):
        yield "The runs agree, apart from expected differences."
    else:
        yield "The runs agree."
