"""Counts the verdicts of docs/performance.md for README, and picks its worst losses. No row is left out by hand.

Only rows beside a tool are wins or losses. The rows beside a bound are counted apart.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum

from benchmarks.harness.page import markdown

_VERDICT = re.compile(r"(\d+\.\d+)\N{MULTIPLICATION SIGN} (faster|slower|smaller|larger)")
_NUM_LOSSES = 3


class Kind(Enum):
    """What the baseline of a row is. That hpctrain loses a row never makes its baseline a bound.

    Attributes:
        TOOL: does the same work in a way that a user could choose, tuned or not.
        BOUND: does less work, for example only the imports.
    """

    TOOL = "tool"
    BOUND = "bound"


@dataclass(frozen=True)
class Row:
    """A row of a table that compares hpctrain with a baseline."""

    section: str
    case: str
    ours: str
    baseline: str
    kind: Kind
    verdict: str
    factor: float

    @property
    def outcome(self) -> str:
        if self.verdict.startswith(("within noise", "too few repeats")):
            return "undecided"
        return "behind" if self.verdict.startswith("**") else "ahead"


def rows_of(page: str) -> Iterator[Row]:
    section = ""
    for line in page.splitlines():
        if line.startswith("#"):
            section = line.lstrip("# ")
        cells = line.strip("| ").split(" | ")
        if line.startswith("|") and (match := _VERDICT.search(cells[-1])):
            case, ours, baseline, kind, verdict = cells
            yield Row(section, case, ours, baseline, Kind(kind), verdict, float(match[1]))


def tally(page: str) -> str:
    """The counts in words, and a table of the largest losses to tools."""
    rows = [*rows_of(page)]
    tools = [row for row in rows if row.kind is Kind.TOOL]
    outcomes = [row.outcome for row in tools]
    losses = sorted((row for row in tools if row.outcome == "behind"), key=lambda row: row.factor, reverse=True)
    lines = [["case", "hpctrain", "baseline", "verdict"]]
    for row in losses[:_NUM_LOSSES]:
        figures = (re.sub(r" \(.*\)$", "", cell) for cell in (row.ours, row.baseline, row.verdict))
        lines.append([f"{row.section}: {row.case}", *figures])
    return (
        f"[The manual](docs/performance.md) has {len(tools)} comparisons with tools that do the same work. "
        f"hpctrain **wins {outcomes.count('ahead')} and loses {len(losses)}**; "
        f"{outcomes.count('undecided')} show no significant difference. "
        f"Another {len(rows) - len(tools)}, with [baselines that do less work](docs/performance.md#tools-and-bounds), "
        f"are not counted. These are hpctrain's worst results (median ratio of paired runs):\n\n{markdown(lines)}"
    )
