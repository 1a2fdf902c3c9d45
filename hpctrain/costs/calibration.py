"""Prediction intervals for the time of a step, from the errors of earlier forecasts."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Calibration:
    """How measured steps relate to their forecasts.

    Attributes:
        fixed_seconds: of a rank's step that forecasts leave out, such as reading a batch, reports and waiting.
        low, high: quantiles of the ratio of a measured step to the forecast with these seconds.
    """

    fixed_seconds: float
    low: float
    high: float

    def interval(self, seconds: float, crowding: float) -> tuple[float, float]:
        """For a forecast of `seconds`, which it always contains; see `MeshStep.crowding`."""
        whole = seconds + crowding * self.fixed_seconds
        return min(seconds, self.low * whole), max(seconds, self.high * whole)


CALIBRATION = Calibration(fixed_seconds=0.0019, low=0.7, high=1.59)
"""Printed by `python -m benchmarks.choice.calibration`; a test compares it with the kept runs."""
