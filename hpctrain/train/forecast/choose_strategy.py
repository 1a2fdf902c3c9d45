"""`parallel.strategy = "auto"`: estimates the time of a step for each way to divide the work, and selects one.

The shortest forecast does not always win, because repeated timings differ: see `_take`. All options use the same links,
so they are compared with the links at their fastest, and at their slowest. Only two get a trial, because each needs its
own model, communicators and shared memory, whereas a forecast needs the memory of one block.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import chain
from typing import Protocol

from hpctrain.arrays.freed_memory import only_new_objects
from hpctrain.assembly.axes import ModelAxes
from hpctrain.assembly.divisible import Blocks
from hpctrain.base.formatting import columns, duration, interval, percent, size
from hpctrain.costs.mesh_step import MeshStep
from hpctrain.errors import MemoryShortage, ModelError, SettingsError
from hpctrain.job.settings import Job
from hpctrain.job.strategies import STRATEGY_FACTS
from hpctrain.layout.schedules.cut import BlockCost, chunk_ranges, fastest_cut
from hpctrain.models.model_size import SizeCheck
from hpctrain.parallel.plan import Plan
from hpctrain.run.gpu import use_gpu
from hpctrain.train.forecast.block_costs import measure_blocks, measure_model
from hpctrain.train.forecast.memory_check import NotTimed, timing_check
from hpctrain.train.forecast.node_model import NodeModel, time_nodes
from hpctrain.train.forecast.step_forecast import forecast, num_steps
from hpctrain.train.forecast.step_overhead import measure_overhead
from hpctrain.train.forecast.strategy_candidates import Candidates, in_words, is_exact
from hpctrain.train.forecast.workload import Workload
from hpctrain.train.micro_batches import largest_micro_batch, step_schedule

_CLOSE = 0.05  # fraction of a step: with less to gain, no other mesh is considered
_MOST_LONGER = 1.1  # factor of the shortest step, above which no simpler one is taken, however uncertain it is
_MOST_ROWS = 8


class Costs(Protocol):
    """The costs of the blocks of a model."""

    @property
    def most_stages(self) -> int:
        """Maximum number of stages of the model."""

    def blocks(self, tensor: int, domain: int, num_samples: int, splits_backward: bool) -> Sequence[BlockCost]:
        """The costs of the blocks for a micro-batch, if `tensor` ranks divide layers, and `domain` ranks divide images.

        Raises ModelError if they cannot.
        """

    def overhead(self, costs: Sequence[BlockCost], num_samples: int, micro_batches: int) -> float:
        """The overhead of a step with this number of micro-batches, whose blocks have these `costs`; see `MeshStep`."""

    def num_steps(self, batch_size: int) -> int:
        """Number of steps of the whole job with this global batch."""

    def refusal(self, job: Job) -> str:
        """See `Workload`."""


@dataclass(frozen=True)
class StrategyOption:
    """A way to divide the work, and its forecast.

    Attributes:
        job: with all its settings, including `parallel.cut`.
        step: the forecast.
    """

    job: Job
    step: MeshStep

    @property
    def degrees(self) -> tuple[int, ...]:
        """Degrees of the axes data, pipeline, domain and tensor."""
        return tuple(self.step.mesh.axes[axis] for axis in ("data", "pipeline", "domain", "tensor"))

    @property
    def other_seconds(self) -> float:
        """Seconds of a step for sums of gradients and updates of weights."""
        return self.step.sync_seconds + self.step.update_seconds

    @cached_property
    def memory_bytes(self) -> float:
        """Memory of the rank that needs most."""
        return max(self.step.memory(stage).total for stage in range(self.step.num_stages))

    def may_be_as_fast_as(self, other: StrategyOption) -> bool:
        """Whether the difference is small, or uncertain and not large. Both options use the same links."""
        if self.step.seconds > _MOST_LONGER * other.step.seconds:
            return False
        return any(own[0] <= its[1] for own, its in zip(self.step.intervals, other.step.intervals, strict=True))

    def only_divides_update_of(self, plain: StrategyOption) -> bool:
        """Whether it is shorter because nodes divide the update, and sends the same bytes at the same time.

        Such a difference is certain, however small. `plain` may instead send during backward.
        """
        step, is_sharded = self.step, self.job.parallel.shard == "optimizer" and self.degrees == plain.degrees
        is_after_backward = step.mesh.size > step.ranks_per_node and not plain.step.strategy.overlaps
        return is_sharded and is_after_backward and step.seconds < plain.step.seconds

    def __str__(self) -> str:
        """The settings that select it, e.g. "all_reduce pipeline=2 cut=[3]"."""
        return in_words(self.job.parallel)


@dataclass(frozen=True)
class StrategyChoice:
    """The selected option, the alternatives, and the reason.

    Attributes:
        taken: one of `options`.
        options: all options with a forecast, the fastest first.
        free_bytes: memory available to a rank.
        reason: a sentence.
        rival: the option that a trial should compare with `taken`; None if the forecasts are enough.
        timed: seconds of a step in the trial, by the text of each option; first the one that the forecasts prefer.
    """

    taken: StrategyOption
    options: tuple[StrategyOption, ...]
    free_bytes: float
    reason: str
    rival: StrategyOption | None = None
    timed: Mapping[str, float] = field(default_factory=dict)

    def __str__(self) -> str:
        """The reason, and a table in which ">" marks the selected option."""
        rows_for = sorted(self.options, key=lambda option: option not in (self.taken, self.rival))[:_MOST_ROWS]
        shown = [option for option in self.options if option in rows_for]
        names = [
            "data x pipeline x domain x tensor",
            "step",
            "sent in a node",
            "out of it",
            "memory of a rank",
            "exact",
            "why",
        ]
        rows = [["  strategy", *names], *(self._row(option) for option in shown)]
        left = len(self.options) - len(shown)
        more = [f"    and {left} slower ones"] if left else []
        return "\n".join([f"parallel.strategy=auto takes {self.taken}: {self.reason}", *columns(rows), *more])

    def _row(self, option: StrategyOption) -> list[str]:
        inside, outside = sent_bytes(option.step)
        return [
            f"{'>' if option is self.taken else ' '} {option}",
            " x ".join(map(str, option.degrees)),
            interval(option.step.seconds, *option.step.interval, duration),
            size(inside),
            size(outside),
            size(option.memory_bytes),
            "yes" if is_exact(option.job.parallel) else "no",
            self._why(option),
        ]

    def _why(self, option: StrategyOption) -> str:
        """Why an option was selected, or was not."""
        if option is self.taken:
            return "taken"
        if seconds := self.timed.get(str(option)):
            return "slower in the trial" if seconds > self.timed[str(self.taken)] else "as fast in the trial"
        if option.memory_bytes > self.free_bytes:
            return "too much memory"
        if option.step.seconds > self.taken.step.seconds:
            return "slower"
        if self.timed:
            return "not in the trial"
        return "as fast, less simple" if is_exact(option.job.parallel) else "as fast, not exact"


def choose(
    job: Job, num_ranks: int, nodes: NodeModel, costs: Costs, free: float, *, thorough: bool = False
) -> StrategyChoice:
    """The way to train `job` with the shortest estimated step, among those that fit into `free` bytes per rank.

    If data parallelism spends almost all its time computing, no other mesh can be faster, and the model is not timed
    for others unless `thorough` is set. Raises SettingsError if no option is compatible with the job's settings.
    """
    candidates = Candidates(job, num_ranks, nodes.ranks_per_node, costs.refusal)

    def option(its: Job) -> StrategyOption:
        return _forecast(its, num_ranks, nodes, costs, free)

    options = [option(its) for its in candidates.on_its_mesh()]
    fitting = [its for its in options if its.memory_bytes <= free]
    best = min(fitting, key=lambda its: its.step.seconds, default=None)
    if best and not thorough and best.other_seconds <= _CLOSE * best.step.seconds:
        share = percent(best.other_seconds / best.step.seconds)
        return _take(options, free, f"{share} of a step is not computing, so no other mesh was timed")
    for its in candidates.on_other_meshes(costs.most_stages):
        try:
            options.append(option(its))
        except (ModelError, SettingsError):  # a model with too few blocks, or with layers that cannot be divided
            continue
    staged = [its for its in options if its.degrees[1] > 1 and its.memory_bytes <= free]
    if staged:
        fastest = min(staged, key=lambda its: its.step.seconds)
        for its in candidates.with_other_schedules(_open_cut(fastest.job, job)):
            try:
                options.append(option(its))
            except SettingsError:
                continue
    choice = _take(options, free, "")
    return replace(choice, rival=_rival(choice.taken, options, free) if num_ranks > 1 else None)


def choose_together(job: Job, workload: Workload, size_check: SizeCheck | None = None) -> StrategyChoice:
    """The same choice on every rank, based on measurements of rank 0 while the others wait. All ranks."""
    group = workload.group
    ranks = group.rank_group
    nodes = time_nodes(group, gpu := use_gpu(job.model.engine, job.run.device, group))
    free = min(group.comm.gather_objects(nodes.free_bytes()))

    def find() -> StrategyChoice:
        with only_new_objects():  # garbage is collected after each block that is timed
            return choose(job, group.size, nodes, TimedBlocks(job, workload, free, size_check), free)

    found = ranks.collect(lambda: find() if group.rank == 0 else None)[0]
    assert found is not None
    if gpu:
        gpu.release()
    return found


def choose_alone(job: Job, workload: Workload, num_ranks: int, nodes: NodeModel) -> StrategyChoice:
    """The choice for `num_ranks` ranks, based on measurements of this process alone."""
    free = nodes.free_bytes()
    num_samples = -(-(job.training.batch_per_rank * num_ranks or job.training.batch_size) // num_ranks)
    size_check = timing_check(job, workload.train, num_ranks, nodes.ranks_per_node, num_samples)
    try:
        return choose(job, num_ranks, nodes, TimedBlocks(job, workload, free, size_check), free, thorough=True)
    except NotTimed as reason:
        raise MemoryShortage(
            f"parallel.strategy=auto must time the model, but {reason}. With another parallel.strategy, memory and "
            "traffic are shown without timing"
        ) from None


class TimedBlocks:
    """The blocks of a model, timed when they are first needed."""

    def __init__(self, job: Job, workload: Workload, free: float, size_check: SizeCheck | None = None) -> None:
        """`free`: bytes that this rank may use."""
        self._job, self._workload, self._free = job, workload, free
        self._size_check = size_check
        self._found: dict[tuple[int, int, int, bool], Sequence[BlockCost]] = {}
        self._overheads: dict[int, float] = {}  # by the number of micro-batches

    @property
    def most_stages(self) -> int:
        """Each stage has some weights."""
        return sum(number > 0 for number in self._whole.num_weights) if self._can_be_cut else 1

    def blocks(self, tensor: int, domain: int, num_samples: int, splits_backward: bool) -> Sequence[BlockCost]:
        """See `Costs`. A model that cannot be cut is one block."""
        num_samples = min(num_samples, len(self._workload.train))
        key = (tensor, domain, num_samples, splits_backward)
        if key not in self._found:
            axes = ModelAxes.of_first_rank(tensor=tensor, domain=domain, pipeline=self._job.parallel.pipeline)
            blocks = self._whole if tensor == domain == 1 else self._workload.open_blocks(self._job, axes)
            if self._can_be_cut:
                try:
                    self._found[key] = measure_blocks(self._workload, blocks, num_samples, splits_backward, self._free)
                except ModelError:  # the loss of a task may need the whole model, which only a pass shows
                    if self._found or self._job.parallel.pipeline != 1:
                        raise
                    self._can_be_cut = False
            if not self._can_be_cut:
                self._found[key] = [measure_model(self._workload, blocks, num_samples)]
        return self._found[key]

    def overhead(self, costs: Sequence[BlockCost], num_samples: int, micro_batches: int) -> float:
        """See `Costs`. Measured for the whole model, and 0 for one that cannot be cut."""
        if micro_batches not in self._overheads:
            sizes = min(num_samples, len(self._workload.train)), micro_batches
            self._overheads[micro_batches] = (
                measure_overhead(self._workload, self._whole, costs, *sizes, self._free) if self._can_be_cut else 0.0
            )
        return self._overheads[micro_batches]

    def num_steps(self, batch_size: int) -> int:
        """See `Costs`."""
        return num_steps(self._job, self._workload, batch_size)

    def refusal(self, job: Job) -> str:
        """See `Costs`."""
        _ = self._whole  # its size is checked first
        return self._workload.refusal(job)

    @cached_property
    def _whole(self) -> Blocks:
        return self._workload.open_blocks(self._job, size_check=self._size_check)

    @cached_property
    def _can_be_cut(self) -> bool:
        whole = self._whole
        try:
            whole.check_blocks(same_bits=self._job.training.reproducible)
            return len(whole.names) > 1
        except ModelError:
            if self._job.parallel.pipeline != 1:
                raise
            return False


def _forecast(job: Job, num_ranks: int, nodes: NodeModel, costs: Costs, free: float) -> StrategyOption:
    mesh = Plan.fit(job.parallel, num_ranks)
    replicas, stages = mesh.axes["data"], mesh.axes["pipeline"]
    is_cut = stages > 1
    schedule = step_schedule(job.training, job.parallel, replicas, stages)
    num_samples = largest_micro_batch(job.training, replicas, schedule)
    its = costs.blocks(mesh.axes["tensor"], mesh.axes["domain"], num_samples, schedule.splits_backward)
    chunks = [range(len(its))]
    if is_cut:
        cut = job.parallel.cut
        starts = fastest_cut(its, schedule, nodes.between_stages(mesh).seconds, free) if cut == "auto" else cut
        chunks = chunk_ranges(len(its), starts, schedule.placement.num_chunks)
        job = job.model_copy(update={"parallel": job.parallel.model_copy(update={"cut": [*starts]})})
    overhead = costs.overhead(its, num_samples, schedule.micro_batches)
    steps = costs.num_steps(job.training.batch_per_rank * replicas or job.training.batch_size)
    return StrategyOption(job, forecast(job, mesh, nodes, schedule, chunks, its, overhead, steps))


def sent_bytes(step: MeshStep) -> tuple[float, float]:
    """Bytes sent in a step inside the busiest node, and out of it."""
    inside, outside = defaultdict[int, float](float), defaultdict[int, float](float)
    exchanged = (step.exchanged(axis) for axis in ("tensor", "domain", "experts"))
    for (source, dest), num_bytes in chain.from_iterable(its.items() for its in (step.activations(), *exchanged)):
        (inside if source == dest else outside)[source] += num_bytes
    of_gradients = step.gradients()
    return (
        max(inside.values(), default=0.0) + of_gradients[0],
        max(outside.values(), default=0.0) + of_gradients[1],
    )


def _open_cut(job: Job, asked: Job) -> Job:
    """If the job does not set how the model is cut, another schedule may cut it elsewhere."""
    return job.model_copy(update={"parallel": job.parallel.model_copy(update={"cut": asked.parallel.cut})})


def _rival(taken: StrategyOption, options: Sequence[StrategyOption], free: float) -> StrategyOption | None:
    """The best other option whose interval overlaps with that of `taken`.

    Options on one mesh share their timings and most of their error. So another mesh comes first, if its forecast is
    inside the interval of `taken`; and before all the job's own, because divided models share errors too. Approximate
    strategies are left out: a few of their steps do not stand for all.
    """
    longest = taken.step.interval[1]
    exact = [option for option in options if STRATEGY_FACTS[option.job.parallel.strategy].is_exact]
    fitting = [option for option in exact if option is not taken and option.memory_bytes <= free]
    if taken not in exact or not fitting:
        return None
    elsewhere = [option for option in fitting if option.degrees != taken.degrees and option.step.seconds <= longest]
    own = [option for option in elsewhere if option.degrees == options[0].degrees]
    best = _take(own or elsewhere or fitting, free, "").taken
    return best if best.step.interval[0] <= longest else None


def _take(options: Sequence[StrategyOption], free: float, reason: str) -> StrategyChoice:
    """The fastest option, unless one on the job's own mesh may be as fast; if none fits into memory, the smallest.

    Exact ones are preferred. `options`: the simplest first, which has that mesh.
    """
    fitting = [its for its in options if its.memory_bytes <= free]
    fastest_first = tuple(sorted(options, key=lambda its: its.step.seconds))
    if not fitting:
        taken = min(options, key=lambda its: its.memory_bytes)
        return StrategyChoice(taken, fastest_first, free, f"none fits into {size(free)}, and it needs the least memory")
    shortest = min(fitting, key=lambda its: its.step.seconds)
    as_short = [its for its in fitting if its.may_be_as_fast_as(shortest)]
    as_short.sort(key=lambda its: 0.0 if its.degrees == options[0].degrees else its.step.seconds)
    as_short.sort(key=lambda its: not its.only_divides_update_of(options[0]))
    taken = max(as_short, key=lambda its: is_exact(its.job.parallel))  # the first of the best
    if not reason:
        others = f"the simplest of {len(as_short)} that are equally fast within their uncertainty"
        reason = "its step is the shortest" if taken is shortest else others
    return StrategyChoice(taken, fastest_first, free, reason)
