"""Reads a CSV file of published measurements, and formats ratios to them as a Markdown table."""

from __future__ import annotations

import csv
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from statistics import median

Row = Mapping[str, str]


def read_rows(path: Path) -> list[Row]:
    """Return the cells of each row by the names of their columns."""
    with path.open(newline="") as file:
        return list(csv.DictReader(file))


def median_and_range(ratios: Sequence[float]) -> str:
    """Return a cell such as "0.91 (0.80 to 1.20)": a single ratio has no range, and no ratio gives an empty cell."""
    if not ratios:
        return ""
    if len(ratios) == 1:
        return f"{ratios[0]:.2f}"
    return f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def markdown(header: Sequence[str], rows: Iterable[Sequence[str]]) -> Iterator[str]:
    """Yield the lines of a table."""
    for cells in (header, ["---"] * len(header), *rows):
        yield f"| {' | '.join(cells)} |"
