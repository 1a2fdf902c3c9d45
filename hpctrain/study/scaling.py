"""Scaling analysis: step times with intervals, speed-up, efficiency, and where the time of larger worlds goes.

The time of a step is the median over runs of the mean step. Efficiency is the ratio of samples a second and rank to
that of a smaller world. So it is also right where ranks share one model, or only serve, or where the batch changes.

With `FEWEST_FOR_BOOTSTRAP` runs or more an interval is the middle 90% of the medians of resampled runs (bootstrap).
With fewer runs it is the range from the smallest to the largest value of single runs.

A world supports no conclusions if it has more ranks than cores, if its ranks train apart, or if its intervals are wider
than `MOST_SPREAD`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import groupby, product, takewhile
from math import ceil, inf, isfinite
from typing import Any, NamedTuple

import numpy as np

from hpctrain.base import formatting
from hpctrain.job.metrics import METRICS
from hpctrain.study.forecast import Range, Scaling, growth, pays_up_to
from hpctrain.study.results import StudyRun

PARTS = ("compute", "optimizer", "data", "communication", "waiting", "other")
"""The parts of a step, as fields of `StudyRun`."""
WORK = ("compute", "optimizer", "other")
FEWEST_FOR_BOOTSTRAP = 5
MOST_SPREAD = 2.0
"""Upper over lower end of an interval, above which runs are too noisy for conclusions."""
_NUM_DRAWS = 2000
_PERCENTILES = (5.0, 95.0)
_LEAST_LOST = 0.02  # minimum loss of efficiency that is not considered noise


class Estimate(NamedTuple):
    """A number and its interval; `num_runs` is the fewest runs that any part of it rests on."""

    value: float
    low: float
    high: float
    num_runs: int

    def times(self, factor: float) -> Estimate:
        """The estimate multiplied by this factor."""
        return Estimate(self.value * factor, self.low * factor, self.high * factor, self.num_runs)

    def text(self, write: Callable[[float], str]) -> str:
        """The number, and its interval if there are several runs: "83% (81% to 84%)"."""
        if self.num_runs == 1 or self.low == self.high:
            return write(self.value)
        return formatting.interval(self.value, self.low, self.high, write)

    def is_apart_from(self, other: Estimate) -> bool:
        """Whether the two differ by more than repeated runs do. False for single runs, which have no interval."""
        alone = min(self.num_runs, other.num_runs) == 1
        return not alone and (self.high < other.low or other.high < self.low)

    @property
    def is_noisy(self) -> bool:
        """Whether the interval is too wide to conclude anything."""
        return self.high > MOST_SPREAD * self.low


class Limit(NamedTuple):
    """The part of a step that costs a world most, and its share of all that is lost there."""

    ranks: int
    part: str
    share: float


@dataclass(frozen=True)
class ScalingPoint:
    """Results of all runs with one number of ranks.

    Attributes:
        ranks, nodes, ranks_per_core, batch_size: as in `StudyRun`.
        asked, completed: number of runs planned, and completed; the attributes below are of completed runs.
        seconds: time of a step.
        efficiency: relative to the smallest world. A report shows `Series.efficiency`.
        parts: seconds of a step by `PARTS`, mean over ranks, median over runs.
        startup_seconds: median.
        sent_bytes: bytes of a mean step, of the rank that sends most.
        node_hours: to the target, of the runs that reached it; None: none did.
        reached: number of runs that reached the target.
        steps_per_epoch, training_steps, cores, gpus: as in `StudyRun`; 0: unknown.
        learned: metrics of the last evaluation, by name, the most informative first; empty without test data.
        runs: those that completed.
    """

    ranks: int
    nodes: int
    ranks_per_core: float
    batch_size: int
    asked: int
    completed: int
    seconds: Estimate
    efficiency: Estimate
    parts: Mapping[str, float]
    startup_seconds: float
    sent_bytes: float
    node_hours: Estimate | None
    reached: int
    steps_per_epoch: float
    training_steps: float
    cores: int
    gpus: int
    learned: Mapping[str, Estimate]
    runs: tuple[StudyRun, ...]

    def median(self, name: str) -> float:
        """Of a field of `StudyRun`; 0 if no run has it."""
        return _median(self.runs, name)

    def most(self, name: str) -> float:
        """The same for the largest value."""
        return max(_values(self.runs, name), default=0)

    @property
    def samples_per_step(self) -> float:
        """The mean in the steps of `seconds`; the full batch if they were not counted."""
        return _samples_per_step(self.runs)

    @property
    def filled(self) -> float:
        """The share of the full batch that a mean step has."""
        return self.samples_per_step / self.batch_size if self.batch_size else 1.0

    @property
    def samples_per_second(self) -> Estimate:
        """Samples divided by their `seconds`. A run's own rate also counts its first steps, and would disagree."""
        step, samples = self.seconds, self.samples_per_step
        return Estimate(samples / step.value, samples / step.high, samples / step.low, step.num_runs)

    @property
    def flops_per_second(self) -> float:
        """The model's operations at `samples_per_second`; 0 if they were not counted."""
        flops, rate = self.median("model_flops_per_second"), self.median("samples_per_second")
        return flops * self.samples_per_second.value / rate if rate else flops

    def energy(self, name: str) -> float:
        """The median of the runs with `energy_source`: other sources cover other parts of a node."""
        return _median((run for run in self.runs if run.energy_source == self.energy_source), name)

    @property
    def energy_source(self) -> str:
        """That of most runs that have one; else empty."""
        sources = [run.energy_source for run in self.runs if run.energy_source]
        return max(sources, key=sources.count, default="")

    @property
    def setup_seconds(self) -> float:
        """Start-up, and the warm-up in the first step."""
        return self.startup_seconds + self.median("warm_up_seconds")

    def pause_seconds(self, steps: float, step_seconds: float, steps_per_epoch: float = 0) -> dict[str, float]:
        """Of the "evaluations", "saves" and "epoch ends" in a run of so many such steps, as far as they were timed."""
        pauses, seconds = {}, steps * step_seconds
        if each := self.median("evaluation_seconds"):
            pauses["evaluations"] = max(each, self.median("evaluation_share") * seconds)
        if each := self.median("save_seconds"):
            pauses["saves"] = each * self.num_saves(steps, step_seconds)
        if each := self.median("epoch_end_seconds"):
            pauses["epoch ends"] = each * (round(steps) // round(steps_per_epoch or self.steps_per_epoch))
        return pauses

    def num_saves(self, steps: float, step_seconds: float) -> int:
        """In a run of so many such steps, with the last one."""
        by_steps = steps / (self.median("save_every_steps") or inf)
        return max(1, ceil(max(by_steps, steps * step_seconds / (self.median("save_every_seconds") or inf))))

    @property
    def training_seconds(self) -> Estimate:
        """Of the whole training, with set-up and all pauses; 0 if its steps are not known."""
        steps = self.training_steps
        value, low, high = (
            steps and self.setup_seconds + steps * step + sum(self.pause_seconds(steps, step).values())
            for step in self.seconds[:3]
        )
        return Estimate(value, low, high, self.seconds.num_runs)

    @property
    def is_within_first_epoch(self) -> bool:
        """Whether its runs are known to have ended before a second epoch began."""
        return 0 < self.most("steps") <= round(self.steps_per_epoch)

    @property
    def ranks_per_node(self) -> int:
        """On the fullest node."""
        return -(-self.ranks // self.nodes)

    @property
    def cost(self) -> float:
        """Node-hours to the target; infinite if it was not reached."""
        return self.node_hours.value if self.node_hours else inf

    @property
    def is_crowded(self) -> bool:
        """Whether there were more ranks than cores, which slows any job."""
        return self.ranks_per_core > 1

    @property
    def is_noisy(self) -> bool:
        """Whether repeats differ too much to conclude anything."""
        return self.seconds.is_noisy or self.efficiency.is_noisy

    @property
    def trains_apart(self) -> bool:
        """Whether each rank trained a model of its own."""
        return any(run.trains_apart for run in self.runs)

    @property
    def is_conclusive(self) -> bool:
        """Whether its times say anything about scaling."""
        return not (self.is_crowded or self.is_noisy or self.trains_apart)


@dataclass(frozen=True)
class Series:
    """One variant in one mode.

    Attributes:
        worlds: those of which a run completed, ascending; at least one.
        lost: ranks of the worlds of which none did.
        conclusive: the first of `worlds`, and those after it until one is not conclusive.
        pays_up_to: ranks of the last of `conclusive` that pays; the first always does.
        unit: of its sizes, "rank" or "node".
    """

    variant: str
    mode: Scaling
    worlds: tuple[ScalingPoint, ...]
    lost: tuple[int, ...]
    conclusive: tuple[ScalingPoint, ...]
    pays_up_to: int
    unit: str = "rank"

    def by_nodes(self) -> Series:
        """Only the worlds of full nodes, relative to the fewest; itself if there is nothing to compare."""
        last = self.worlds[-1]
        full = [world for world in self.worlds if world.ranks * last.nodes == last.ranks * world.nodes]
        if last.nodes == 1 or len(full) == 1 < len(self.worlds):
            return self
        return replace(_series([run for world in full for run in world.runs]), unit="node")

    @property
    def uncrowded(self) -> tuple[ScalingPoint, ...]:
        """The worlds with a core for each rank; all if there is none."""
        return tuple(world for world in self.worlds if not world.is_crowded) or self.worlds

    def count(self, world: ScalingPoint) -> int:
        """Its size in `unit`."""
        return world.nodes if self.unit == "node" else world.ranks

    def size(self, world: ScalingPoint) -> str:
        """The same in a sentence: "one node", "8 ranks"."""
        return f"one {self.unit}" if self.count(world) == 1 else formatting.count(self.count(world), self.unit)

    @cached_property
    def base(self) -> ScalingPoint:
        """The world to which a report relates all others: the fewest full nodes, or else the fewest ranks."""
        return self.by_nodes().worlds[0]

    def efficiency(self, world: ScalingPoint) -> Estimate:
        """The efficiency relative to `base`."""
        return _efficiency(world.runs, self.base.runs)

    def gain(self, world: ScalingPoint) -> Estimate:
        """The speed-up relative to `base`."""
        return self.efficiency(world).times(world.ranks / self.base.ranks)

    @property
    def keeps_batch(self) -> bool:
        """Whether all worlds have the same global batch in strong scaling, or the same per rank in weak scaling."""
        if self.mode is Scaling.STRONG:
            return len({world.batch_size for world in self.worlds}) == 1
        return len({world.batch_size / world.ranks for world in self.worlds}) == 1

    def at(self, ranks: int) -> ScalingPoint:
        """This world; KeyError if it was not measured."""
        return {world.ranks: world for world in self.worlds}[ranks]

    def limit(self) -> Limit | None:
        """The part that costs most in the largest world that supports conclusions; None if efficiency is near 1."""
        world = self.conclusive[-1]
        if 1 - world.efficiency.value < _LEAST_LOST:
            return None
        lost = lost_seconds(self.worlds[0], world)
        total = sum(lost.values())
        if not total:
            return None
        # A rank's own work has several parts, none of which may be the largest by itself.
        work = {part: lost.pop(part) for part in WORK}
        lost[max(work, key=work.__getitem__)] = sum(work.values())
        part = max(lost, key=lost.__getitem__)
        return Limit(world.ranks, part, lost[part] / total)


def all_series(runs: Iterable[StudyRun]) -> tuple[Series, ...]:
    """In the order in which variants and modes come first; those without a completed run are left out."""
    grouped: dict[tuple[str, Scaling], list[StudyRun]] = {}
    for run in runs:
        grouped.setdefault((run.variant, run.mode), []).append(run)
    return tuple(_series(group) for group in grouped.values() if any(map(completed, group)))


def completed(run: StudyRun) -> bool:
    """Whether a run completed, with timed steps."""
    return run.status == "completed" and run.step_seconds is not None and run.samples_per_second is not None


def lost_seconds(first: ScalingPoint, world: ScalingPoint) -> dict[str, float]:
    """Seconds of a step, by `PARTS`, beyond those at the efficiency of `first`."""
    times = growth((first.ranks, first.samples_per_step), (world.ranks, world.samples_per_step))
    before, after = _with_slow_rank(first), _with_slow_rank(world)
    return {part: max(0.0, after[part] - before[part] / times) for part in PARTS}


def _with_slow_rank(world: ScalingPoint) -> dict[str, float]:
    """The parts of a step, with the excess of a slow rank as waiting: it also raises the mean of its own part."""
    parts = dict(world.parts)
    if parts["waiting"] and (part := world.runs[0].slowest_part):
        moved = min(world.median("slowest_excess") / world.ranks, parts[part], parts["waiting"])
        parts[part] -= moved
        parts["waiting"] += moved
    return parts


def estimate(of: Callable[..., Any], *samples: Sequence[float]) -> Estimate:
    """`of` the medians of samples, with an interval. It takes numbers or arrays, and rises or falls with each."""
    value, num_runs = float(of(*map(np.median, samples))), min(map(len, samples))
    if num_runs < FEWEST_FOR_BOOTSTRAP:
        corners = [float(of(*corner)) for corner in product(*((min(sample), max(sample)) for sample in samples))]
        return Estimate(value, min(corners), max(corners), num_runs)
    draw = np.random.default_rng(0)  # the same runs give the same interval
    medians = (np.median(draw.choice(sample, (_NUM_DRAWS, len(sample))), axis=1) for sample in samples)
    low, high = np.percentile(of(*medians), _PERCENTILES)
    return Estimate(value, min(value, float(low)), max(value, float(high)), num_runs)


def _series(runs: Sequence[StudyRun]) -> Series:
    """The series of one variant in one mode; at least one of the runs completed."""
    by_ranks = [list(group) for _, group in groupby(sorted(runs, key=lambda run: run.ranks), lambda run: run.ranks)]
    measured = [group for group in by_ranks if any(map(completed, group))]
    mode = runs[0].mode
    worlds = tuple(_world(group, measured[0]) for group in measured)
    lost = tuple(group[0].ranks for group in by_ranks if group not in measured)
    conclusive = (worlds[0], *takewhile(lambda world: world.is_conclusive, worlds[1:]))
    shown = ((world.ranks, Range(*world.seconds[:3]), Range(*world.efficiency[:3])) for world in conclusive)
    last, _ = pays_up_to(shown, mode)
    return Series(runs[0].variant, mode, worlds, lost, conclusive, last)


def _world(asked: Sequence[StudyRun], smallest: Sequence[StudyRun]) -> ScalingPoint:
    """The results of runs with one number of ranks, relative to those with the fewest."""
    runs = [run for run in asked if completed(run)]
    ranks, seconds = runs[0].ranks, list(_values(runs, "step_seconds"))
    node_hours = list(_values(runs, "node_hours_to_target"))
    sent = [(run.bytes_sent or 0) / (run.steps or 1) for run in runs]
    return ScalingPoint(
        ranks,
        max(run.nodes for run in runs),
        max(run.ranks_per_core for run in runs),
        runs[0].batch_size,
        len(asked),
        len(runs),
        estimate(lambda own: own, seconds),
        _efficiency(runs, [run for run in smallest if completed(run)]),
        {part: _median(runs, part) for part in PARTS},
        _median(runs, "startup_seconds"),
        float(np.median(sent)),
        estimate(lambda own: own, node_hours) if node_hours else None,
        len(node_hours),
        _median(runs, "steps_per_epoch"),
        _median(runs, "training_steps"),
        int(_median(runs, "cores")),
        int(_median(runs, "gpus")),
        {name: estimate(lambda own: own, values) for name in _metrics(runs) if (values := _last(runs, name))},
        tuple(runs),
    )


def _efficiency(runs: Sequence[StudyRun], base: Sequence[StudyRun]) -> Estimate:
    """The efficiency of the completed runs of one world, relative to those of another."""
    if runs[0].ranks == base[0].ranks:
        return Estimate(1.0, 1.0, 1.0, len(runs))
    times = growth((base[0].ranks, _samples_per_step(base)), (runs[0].ranks, _samples_per_step(runs)))
    base_seconds, seconds = list(_values(base, "step_seconds")), list(_values(runs, "step_seconds"))
    return estimate(lambda first, own: first / (own * times), base_seconds, seconds)


def _samples_per_step(runs: Sequence[StudyRun]) -> float:
    return _median(runs, "samples_per_step") or runs[0].batch_size


def _metrics(runs: Iterable[StudyRun]) -> list[str]:
    """Those of built-in jobs, then the results of a task or script."""
    own = (name for run in runs for name in run.final or () if not name.startswith("train_"))
    return [*dict.fromkeys([*METRICS, *(name.removeprefix("test_") for name in own)])]


def _last(runs: Iterable[StudyRun], metric: str) -> list[float]:
    """Metrics of the last evaluations."""
    found = (run.final.get(f"test_{metric}", run.final.get(metric)) for run in runs if run.final)
    return [value for value in found if value is not None and isfinite(value)]


def _values(runs: Iterable[StudyRun], name: str) -> Iterator[float]:
    return (value for run in runs if (value := getattr(run, name)) is not None)


def _median(runs: Iterable[StudyRun], name: str) -> float:
    """0 if no run has it."""
    return float(np.median(list(_values(runs, name)) or [0.0]))
