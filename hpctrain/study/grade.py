"""Grade of a cost model: predicted and measured times."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from hpctrain.costs.cost_model import Case


@dataclass(frozen=True)
class ComparedTimes:
    """Seconds of a step."""

    case: Case
    predicted: float
    measured: float

    @property
    def error(self) -> float:
        """Relative error of the prediction: -0.1 is 10% too short."""
        return self.predicted / self.measured - 1


@dataclass(frozen=True)
class Grade:
    """All cases, and the size of their errors; NaN if there are no cases."""

    rows: tuple[ComparedTimes, ...]

    @property
    def median_error(self) -> float:
        """Median of the absolute errors."""
        return float(np.median(np.abs([row.error for row in self.rows]))) if self.rows else float("nan")

    @property
    def worst_error(self) -> float:
        """The largest one."""
        return max((abs(row.error) for row in self.rows), default=float("nan"))
