"""The verdict on a series: how it scales, and which sizes of jobs its runs justify."""

from __future__ import annotations

import enum

from hpctrain.study.scaling import ScalingPoint, Series

TYPICAL_EFFICIENCY = 0.7
LEAST_GAIN = 1.2
"""A speed-up below this justifies no larger job: twice the size has an efficiency of 50% without any gain."""
_SLOWER = 0.9


class Verdict(enum.Enum):
    """Each needs other words."""

    SCALES = enum.auto()
    COSTLY = enum.auto()  # faster, but at too low an efficiency
    FLAT = enum.auto()
    SLOWER = enum.auto()
    ONE_SIZE = enum.auto()
    CROWDED = enum.auto()  # all larger sizes had more ranks than cores
    NOISY = enum.auto()
    APART = enum.auto()  # each rank trained a model of its own

    @property
    def is_known(self) -> bool:
        """Whether the runs tell how the job scales."""
        return self in (Verdict.SCALES, Verdict.COSTLY, Verdict.FLAT, Verdict.SLOWER)


def verdict_of(series: Series) -> tuple[Verdict, ScalingPoint]:
    """And the size that shows it."""
    first, *larger = series.worlds
    if not larger:
        return Verdict.ONE_SIZE, first
    if larger[0].trains_apart:
        return Verdict.APART, larger[0]
    if len(series.conclusive) == 1:
        return Verdict.CROWDED if larger[0].is_crowded else Verdict.NOISY, larger[0]
    if (largest := job_sizes(series)["largest"]) is not first:
        return Verdict.SCALES, largest
    fastest = max(series.conclusive[1:], key=lambda world: series.gain(world).value)
    gain = series.gain(fastest)
    if gain.value >= LEAST_GAIN:
        return Verdict.COSTLY if gain.low >= LEAST_GAIN else Verdict.NOISY, fastest
    if gain.value < _SLOWER and gain.high < 1:
        return Verdict.SLOWER, fastest
    return Verdict.FLAT, fastest


def job_sizes(series: Series) -> dict[str, ScalingPoint]:
    """The smallest, the typical and the largest job."""
    first, *larger = (world for world in series.conclusive if world.ranks <= series.pays_up_to)
    paying = [first, *(world for world in larger if series.gain(world).low >= LEAST_GAIN)]
    typical = [world for world in paying if world.efficiency.value >= TYPICAL_EFFICIENCY]
    return {"smallest": first, "typical": typical[-1], "largest": paying[-1]}
