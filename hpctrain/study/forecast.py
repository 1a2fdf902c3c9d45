"""Forecasts of the cost model: step time and efficiency with intervals, and where a strategy stops paying.

Efficiency is the ratio of samples a second and rank in a world of p ranks to that in the smallest one, of q ranks.
Strong scaling keeps the global batch, which ranks share in whole samples: it is q T(q) / (p T(p)), with T the time of a
step. Weak scaling keeps the batch per rank: it is T(q) / T(p). q = 1 gives the usual definition. With q the ranks of a
node, efficiency compares node-hours with those of one node, and contention inside a node does not count.

A strategy stops paying at the first world size at which its efficiency may be below one half (lower end of the
interval), or, in strong scaling, at which a step is no shorter than in the next smaller world.

Intervals hold the middle 90% of the forecasts from resampled measurements (bootstrap), each multiplied by an error from
the leave-one-out validation. Beyond the largest fitted size they widen by `UNSEEN_LOSS`. No real cluster has shown how
often they hold the true time.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from math import ceil, lcm, log2, prod
from typing import NamedTuple

import numpy as np

from hpctrain.base import formatting
from hpctrain.costs.cost_model import Case, StepTime, in_words
from hpctrain.costs.links import Link
from hpctrain.costs.strategy import Strategy
from hpctrain.costs.traffic import NODES_OF_THEIR_OWN, Allocation, Machine
from hpctrain.errors import SettingsError
from hpctrain.study.fit import Fit

LARGEST_WORLD = 65536
LEAST_EFFICIENCY = 0.5
UNSEEN_LOSS = 0.045
"""The share by which the cost of a sample may grow for each `Scaling.distance`, although smaller runs show no loss."""
_INTERVAL = (5.0, 95.0)  # percentiles


class Scaling(enum.Enum):
    """Strong scaling keeps the global batch as ranks are added; weak scaling keeps the batch per rank."""

    STRONG = "strong"
    WEAK = "weak"

    def batch_per_rank(self, batch: float, world_size: int) -> float:
        """Samples of the busiest rank; `batch` is the global one for STRONG, a rank's for WEAK."""
        return ceil(batch / world_size) if self is Scaling.STRONG else batch

    def global_batch(self, batch: float, world_size: int) -> float:
        """Samples of a step; `batch` as in `batch_per_rank`."""
        return batch if self is Scaling.STRONG else batch * world_size

    def distance(self, times: float) -> float:
        """How far a size is from one that has so many `times` fewer ranks, in the unit with which losses grow."""
        return times - 1 if self is Scaling.STRONG else log2(times)


def growth(first: tuple[int, float], larger: tuple[int, float]) -> float:
    """The factor by which the number of ranks for each sample grows: an ideal step is shorter by this factor.

    Worlds are (number of ranks, samples of a step). The efficiency of steps of T seconds is T(first) / (growth T).
    Steps whose samples are not known, 0, count as the same work.
    """
    if not first[1] or not larger[1]:
        return larger[0] / first[0]
    return larger[0] * first[1] / (first[0] * larger[1])


class Range(NamedTuple):
    """A number and its interval."""

    value: float
    low: float
    high: float

    def __str__(self) -> str:
        """E.g. "0.102 (0.098 to 0.11)"."""
        return formatting.interval(*self, "{:.3g}".format)


@dataclass(frozen=True)
class ForecastPoint:
    """The forecast for one world size.

    Attributes:
        case: the job, its ranks and nodes.
        step: seconds of a step by part.
        seconds, efficiency: time of a step and efficiency, with intervals.
        samples_per_second: of all ranks.
    """

    case: Case
    step: StepTime
    seconds: Range
    efficiency: Range
    samples_per_second: float


@dataclass(frozen=True)
class Forecast:
    """One strategy.

    Attributes:
        points: by world size, ascending.
        pays_up_to: the largest of these world sizes that pays; 0 if none does.
        reason: why it stops there, as a sentence; empty where it pays to the end.
    """

    strategy: Strategy
    scaling: Scaling
    points: tuple[ForecastPoint, ...]
    pays_up_to: int
    reason: str

    def __str__(self) -> str:
        """The strategy and its mesh, e.g. "all_reduce, pipeline(4)"."""
        return in_words(self.strategy, self.points[0].case.mesh)


def world_sizes(ranks_per_node: int, largest: int = LARGEST_WORLD, sharing: int = 1) -> list[int]:
    """Powers of two on one node, then of nodes that are full; none above `largest`.

    If ranks are `sharing` a model, these are numbers of replicas, on as few nodes as possible.
    """
    end, full = min(ranks_per_node, largest + 1), lcm(ranks_per_node, sharing)
    inside = [sharing << power for power in range(end.bit_length()) if sharing << power < end]
    return [*inside, *(full << power for power in range(largest.bit_length()) if full << power <= largest)]


def forecast(
    fit: Fit,
    strategy: Strategy,
    scaling: Scaling,
    *,
    model_bytes: float,
    batch: float,
    ranks_per_node: int,
    sizes: Sequence[int] = (),
    link: Link | None = None,
    machine: Machine = NODES_OF_THEIR_OWN,
    mesh: tuple[tuple[str, int], ...] = (),
    seed: int = 0,
) -> Forecast:
    """Forecast one strategy.

    Args:
        fit: fitted to measurements of the same job.
        strategy: any strategy, measured or not.
        scaling: strong or weak.
        model_bytes: bytes of the weights.
        batch: samples: global batch for STRONG, batch per rank for WEAK; where ranks share a model, of them together.
        ranks_per_node: ranks on a full node.
        sizes: world sizes; efficiency is relative to the smallest. Default: `world_sizes(ranks_per_node)`.
        link: link between nodes; default: the measured one.
        machine: the physical machine of the nodes.
        mesh: on which axes ranks share a model, see `Case`; `sizes` are then multiples of their number.
        seed: for resampling.

    Raises SettingsError if a link is needed that was not measured, and for a batch that is not positive.
    """
    if batch <= 0 or model_bytes <= 0:
        raise SettingsError(f"batch={batch} and model_bytes={model_bytes} must be more than 0")
    models = [model if link is None else model.on_link(link) for model in (fit.model, *fit.replicates)]
    draw = np.random.default_rng(seed)
    ratios = [row.measured / row.predicted for row in fit.left_out.rows] or [1.0]
    errors = draw.choice(ratios, len(models) - 1)
    sharing = prod(degree for _, degree in mesh)
    points: list[ForecastPoint] = []
    first, smallest = np.ones(1), (1, batch)
    for size in sorted(sizes or world_sizes(ranks_per_node, sharing=sharing)):
        replicas = size // sharing
        samples, total = scaling.batch_per_rank(batch, replicas), scaling.global_batch(batch, replicas)
        case = Case(strategy, Allocation(size, ranks_per_node, machine), model_bytes, samples, mesh)
        seconds = np.array([model.step(case).seconds for model in models])
        if not points:
            first, smallest = seconds, (size, total)
        efficiency = first / (seconds * growth(smallest, (size, total)))
        wider = 1 + UNSEEN_LOSS * scaling.distance(max(size / (fit.largest_world or size), 1))
        points.append(
            ForecastPoint(
                case,
                models[0].step(case),
                _range(seconds[0], seconds[1:] * errors, wider),
                _range(efficiency[0], efficiency[1:] / errors if size > smallest[0] else efficiency[1:], wider),
                total / float(seconds[0]),
            )
        )
    worlds = ((point.case.allocation.world_size, point.seconds, point.efficiency) for point in points)
    return Forecast(strategy, scaling, tuple(points), *pays_up_to(worlds, scaling))


def _range(value: float, likely: np.ndarray, wider: float) -> Range:
    """Without replicates only the factor `wider` makes an interval."""
    low, high = np.percentile(likely, _INTERVAL) if likely.size else (value, value)
    return Range(float(value), min(float(low), float(value)) / wider, max(float(high), float(value)) * wider)


def pays_up_to(worlds: Iterable[tuple[int, Range, Range]], scaling: Scaling) -> tuple[int, str]:
    """The last world size that pays (0: none), and the reason why the next does not, as a sentence ("": all pay).

    `worlds` are (size, seconds of a step, efficiency), by ascending size.
    """
    last, shortest = 0, float("inf")
    for size, seconds, efficiency in worlds:
        if efficiency.low < LEAST_EFFICIENCY:
            unsure = f", which may be below {LEAST_EFFICIENCY:.0%}" if efficiency.value >= LEAST_EFFICIENCY else ""
            share = formatting.interval(*efficiency, "{:.0%}".format)
            return last, f"At {size} ranks the efficiency is {share}{unsure}."
        if scaling is Scaling.STRONG and seconds.value >= shortest:
            return last, f"At {size} ranks a step is no shorter than at {last}."
        last, shortest = size, seconds.value
    return last, ""
