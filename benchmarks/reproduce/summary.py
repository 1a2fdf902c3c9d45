"""The table of all results, with one row for each."""

from __future__ import annotations

import math
from collections.abc import Iterable
from pathlib import Path

from benchmarks.harness.page import Table
from benchmarks.harness.result_files import read_measurements
from benchmarks.reproduce.comparison import Comparison

PARTS = ("llm_c", "fashion_mnist", "nanogpt", "dp_sgd")
HEADER = ("what", "our layout", "published", "ours", "largest difference", "tolerance", "verdict")


def table(folder: Path) -> Table:
    """The results of those parts that have a file in the folder."""
    return table_of(read_comparisons(folder))


def read_comparisons(folder: Path) -> list[Comparison]:
    files = [folder / f"result-{part}.jsonl" for part in PARTS]
    return [Comparison(**line) for file in files if file.exists() for line in read_measurements(file)]


def table_of(comparisons: Iterable[Comparison]) -> Table:
    """Of a series it shows the last figure, but the difference and the verdict cover all."""
    return [HEADER, *map(_row, comparisons)]


def _row(comparison: Comparison) -> list[str]:
    last = len(comparison.published) - 1
    return [
        comparison.what,
        comparison.layout,
        str(comparison.published[last]),  # with no more digits than the source has
        comparison.figure(comparison.ours, last),
        f"{comparison.difference:.2g}" if math.isfinite(comparison.difference) else "none",
        f"{comparison.tolerance:g}",
        "matches" if comparison.matches else "MISS",
    ]
