"""`MetricSums`: losses and metrics as sums over samples, which add up exactly if ranks have different numbers."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from math import nan

import numpy as np


@dataclass
class CarriedSums:
    """Numbers that travel with the notes of an average; see `Synchronizer.carrying`.

    Attributes:
        local: returns those of this rank, 1-D float64.
        total: their sum over all ranks in the last average; None if the plan cannot carry them.
    """

    local: Callable[[], np.ndarray]
    total: np.ndarray | None = None


@dataclass(frozen=True)
class MetricSums:
    """Sums over samples, which are added over micro-batches, steps and ranks.

    Attributes:
        metrics: the sum of each metric by its name: "loss" is the training loss, "accuracy" counts correct predictions.
            A sample with several predictions counts with their mean.
        samples: number of samples.
        tokens: number of their tokens, if these are counted.
    """

    metrics: Mapping[str, float]
    samples: int
    tokens: int = 0

    @classmethod
    def zero(cls, names: Sequence[str]) -> MetricSums:
        """Sums over no samples."""
        return cls(dict.fromkeys(names, 0.0), 0)

    def __add__(self, other: MetricSums) -> MetricSums:
        added = {name: total + other.metrics[name] for name, total in self.metrics.items()}
        return MetricSums(added, self.samples + other.samples, self.tokens + other.tokens)

    def means(self) -> dict[str, float]:
        """The mean of each metric over samples; nan if there are none."""
        return {name: total / self.samples if self.samples else nan for name, total in self.metrics.items()}

    def array(self) -> np.ndarray:
        """The metrics and the numbers of samples and tokens as float64, (metrics + 2,), for sums over ranks."""
        return np.array([*self.metrics.values(), self.samples, self.tokens], np.float64)

    def with_totals(self, array: np.ndarray) -> MetricSums:
        """The same metrics with the numbers of `array`, (metrics + 2,) float64, in the form of `self.array`."""
        *totals, samples, tokens = array.tolist()
        return MetricSums(dict(zip(self.metrics, totals, strict=True)), int(samples), int(tokens))
