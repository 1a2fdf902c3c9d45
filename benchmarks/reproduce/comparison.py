"""Our figures beside published ones, and the verdict."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from benchmarks.harness.page import Table


@dataclass(frozen=True)
class Comparison:
    """One result, and one line of a result's .jsonl file.

    Attributes:
        what: the source and the quantity.
        layout: our ranks, and what happened to them.
        published: one figure, or one for each step or epoch.
        ours: the same figures of our run; none if it has failed.
        tolerance: the largest difference that any figure may have.
        decimals: those that are shown.
        counted: what the figures are counted by, if there are several.
        note: further observations, or why the run has failed.
    """

    what: str
    layout: str
    published: Sequence[float]
    ours: Sequence[float]
    tolerance: float
    decimals: int
    counted: str = "figure"
    note: str = ""

    @property
    def difference(self) -> float:
        """The largest one; infinite if a figure of ours is missing or not a number."""
        if len(self.ours) != len(self.published) or not all(map(math.isfinite, self.ours)):
            return math.inf
        return max(abs(ours - published) for ours, published in zip(self.ours, self.published, strict=True))

    @property
    def matches(self) -> bool:
        """Whether all figures are within the tolerance."""
        return self.difference <= self.tolerance

    def figure(self, values: Sequence[float], index: int) -> str:
        """One of `published` or `ours`, as tables show it."""
        if index >= len(values):
            return "none"
        return f"{values[index]:.{self.decimals}f}"

    def details(self) -> Table:
        """A row for each published figure."""
        rows = [[self.counted, "published", "ours", "difference"]]
        for index, published in enumerate(self.published):
            difference = ""
            if index < len(self.ours):
                difference = f"{self.ours[index] - published:+.2g}"
            rows.append([str(index + 1), self.figure(self.published, index), self.figure(self.ours, index), difference])
        return rows
