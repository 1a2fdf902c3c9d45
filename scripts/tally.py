"""Counts the verdicts of docs/performance.md for README, and picks its worst losses. No row is left out by hand."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass

from benchmarks.harness.page import markdown

_VERDICT = re.compile(r"(\d+\.\d+)\N{MULTIPLICATION SIGN} (faster|slower|smaller|larger)")
_NUM_LOSSES = 3


@dataclass(frozen=True)
class Row:
    """A row of a table that compares hpctrain with a baseline."""

    section: str
    case: str
    ours: str
    baseline: str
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
            case, ours, baseline, verdict = cells
            yield Row(section, case, ours, baseline, verdict, float(match[1]))


def tally(page: str) -> str:
    """A sentence with the counts, and a table of the largest losses."""
    rows = [*rows_of(page)]
    outcomes = [row.outcome for row in rows]
    losses = sorted((row for row in rows if row.outcome == "behind"), key=lambda row: row.factor, reverse=True)
    lines = [["case", "hpctrain", "baseline", "verdict"]]
    for row in losses[:_NUM_LOSSES]:
        figures = (re.sub(r" \(.*\)$", "", cell) for cell in (row.ours, row.baseline, row.verdict))
        lines.append([f"{row.section}: {row.case}", *figures])
    return (
        f"[Performance](docs/performance.md) has many more cases. Of all {len(rows)} comparisons there, hpctrain "
        f"**wins {outcomes.count('ahead')} and loses {len(losses)}**; {outcomes.count('undecided')} are undecided. "
        f"Its worst losses:\n\n{markdown(lines)}"
    )
