"""A training step on a mesh of ranks: its seconds, the memory of each rank, and the bytes on each link."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from itertools import chain
from math import inf
from operator import add

import numpy as np

from hpctrain.costs.calibration import CALIBRATION
from hpctrain.costs.links import Link, Links
from hpctrain.costs.mesh_on_nodes import MeshOnNodes
from hpctrain.costs.message_schedules import Step, borders, hierarchical, naive, pairwise, ring
from hpctrain.costs.strategy import Strategy
from hpctrain.costs.traffic import Allocation, Load, Traffic, all_to_all, traffic_of
from hpctrain.errors import SettingsError
from hpctrain.layout.layer_exchanges import AllToAll, Borders, LayerExchange, Sum
from hpctrain.layout.mesh import Mesh
from hpctrain.layout.schedules.cut import BlockCost, times_of
from hpctrain.layout.schedules.schedule import Schedule
from hpctrain.layout.schedules.simulate import Timeline, peak_activations, simulation_of

HIDDEN_SHARE = 0.5
"""Fraction of the last backward pass in which gradients can be sent: the first are complete only after a while.

From one case, a GPT on four hosts with 1 Gbit/s that shared two cores (`benchmarks/hosts_step_time/`).
"""

_MODEL_ERROR = 0.025
"""Relative error of a forecast that can differ between meshes, even if all inputs are exact. Assumed."""

Bounds = tuple[float, float]
"""From the shortest to the longest time, in seconds."""


@dataclass(frozen=True)
class Memory:
    """Bytes of a rank, including its part of the memory shared by the ranks of a node."""

    weights: float
    gradients: float
    optimizer: float
    activations: float

    @property
    def total(self) -> float:
        """The sum of all parts."""
        return self.weights + self.gradients + self.optimizer + self.activations


@dataclass(frozen=True)
class MeshStep:
    """A step of a job.

    Attributes:
        mesh: of the axes "data", "pipeline" and "tensor", and optionally "domain" and "experts". Only one of "tensor"
            and "experts" has more than one rank.
        ranks_per_node: rank r is on node r // ranks_per_node.
        schedule: of each replica, with its messages.
        chunks: the blocks of each chunk.
        costs: of each block, or of the part of it on one rank of "tensor", "domain" or "experts", for a micro-batch.
        strategy: how replicas train one model.
        shares_memory: whether replicas on one node have a single copy of the weights and of the optimizer state.
        links: between ranks.
        ranks_at_once: number of ranks that can compute at the same time on a node; by default all.
        spread: repeated timings of ranks that compute at the same time gave at least and at most this many times the
            time that follows from `ranks_at_once`.
        sums_centrally: whether a single rank of "tensor" adds up activations.
        shared_bytes: of the weights that all ranks of "experts" have, and whose gradients they add up.
        overhead: seconds of a rank's step besides its passes and its update.
        on_one_machine: whether nodes are containers that share cores, so that an idle node leaves them to the others.
    """

    mesh: Mesh
    ranks_per_node: int
    schedule: Schedule
    chunks: Sequence[range]
    costs: Sequence[BlockCost]
    strategy: Strategy
    shares_memory: bool
    links: Links
    ranks_at_once: float = inf
    spread: tuple[float, float] = (1.0, 1.0)
    sums_centrally: bool = False
    shared_bytes: float = 0.0
    overhead: float = 0.0
    on_one_machine: bool = False

    @property
    def num_stages(self) -> int:
        """Number of ranks on the pipeline axis."""
        return self.mesh.axes["pipeline"]

    def ranks(self, stage: int) -> list[int]:
        """The ranks with a stage or parts of it, in an order that is the same for each stage."""
        found: list[int] = self._on_nodes.holders[stage].ravel().tolist()
        return found

    @property
    def _on_nodes(self) -> MeshOnNodes:
        return MeshOnNodes.of(self.mesh, self.ranks_per_node)

    @property
    def num_holders(self) -> int:
        """Number of ranks with the same weights."""
        return int(self._on_nodes.holders.shape[-1])

    @property
    def _parts_axis(self) -> str:
        """The axis on which ranks have parts of the same blocks."""
        return max(("tensor", "experts"), key=lambda axis: self.mesh.axes.get(axis, 0))

    def blocks(self, stage: int) -> list[BlockCost]:
        """The blocks of a stage."""
        return [self.costs[index] for chunk in self.schedule.placement.chunks_of(stage) for index in self.chunks[chunk]]

    def weight_bytes(self, stage: int) -> float:
        """Size of the weights of a stage; gradients have the same size."""
        return sum(its.weight_bytes for its in self.blocks(stage))

    def memory(self, stage: int) -> Memory:
        """Memory of a rank of that stage during a step: stages need all their weights and gradients until its end."""
        weights, replicas = self.weight_bytes(stage), self._num_shards(stage)
        on_node = self._on_nodes.sharing[stage]
        together = on_node if self.shares_memory and not replicas % on_node else 1
        parts = {"none": 0, "optimizer": 1, "gradients": 2, "parameters": 3}[self.strategy.shard]
        copies = together
        if parts > 2 and together < replicas:  # otherwise they are in shared memory of the node
            copies = 1 if self.strategy.gathers_once else replicas
        return Memory(
            weights=weights / copies + self.strategy.extra_weight_copies * weights,
            gradients=weights / (replicas if parts > 1 and self.num_stages == 1 else 1),
            optimizer=sum(its.optimizer_bytes for its in self.blocks(stage)) / (replicas if parts > 0 else together),
            activations=self._activation_bytes[stage],
        )

    @cached_property
    def _activation_bytes(self) -> Sequence[float]:
        kept = [sum(self.costs[index].saved_bytes for index in chunk) for chunk in self.chunks]
        return peak_activations(self.schedule, kept)

    @cached_property
    def timeline(self) -> Timeline:
        """The passes of the slowest replica."""
        costs = [
            replace(its, forward=its.forward + forward, backward_input=its.backward_input + backward)
            for its, (forward, backward) in ((its, map(self._exchanging, its.exchanges)) for its in self.costs)
        ]
        times = times_of(costs, self.chunks, lambda num_bytes: 0.0)
        message = [self._message_seconds(chunk) for chunk in range(len(self.chunks) - 1)]
        crosses = [*map(self._most_crossing, range(len(message)))]
        overhead = _known(self.links.between).overhead if any(crosses) else 0.0
        # of each pass of a chunk that gets its inputs from another node, or sends its outputs there
        overheads = [overhead * any(crosses[max(0, chunk - 1) : chunk + 1]) for chunk in range(len(self.chunks))]
        forward, backward = ([*map(add, its, overheads)] for its in (times.forward, times.backward_input))
        return simulation_of(self.schedule).run(
            replace(times, forward=forward, backward_input=backward, message=message)
        )

    @property
    def crowding(self) -> float:
        """The factor by which all ranks of a node are slower at the same time than one alone."""
        return max(1.0, self.ranks_per_node / self.ranks_at_once)

    @cached_property
    def pass_seconds(self) -> float:
        """Seconds until the last pass is done; longer than the timeline if ranks of a node have to share cores.

        All ranks then compute more slowly by the same factor, so the order of passes does not change. Exchanges inside
        passes take no longer: links are timed while all ranks use them.
        """
        if self.ranks_at_once >= self.ranks_per_node:
            return self.timeline.makespan
        stages = np.repeat(range(self.num_stages), [*map(len, self.timeline.stages)])
        spans = np.array([(its.begin, its.end) for intervals in self.timeline.stages for its in intervals])
        times, places = np.unique(spans, return_inverse=True)
        begins, ends = places.reshape(spans.shape).T
        changes = np.zeros((len(times), self.num_stages))
        np.add.at(changes, (begins, stages), 1)
        np.add.at(changes, (ends, stages), -1)
        is_computing = changes.cumsum(0)[:-1]  # (periods, stages)
        if self.on_one_machine:
            computing = self.ranks_per_node * is_computing.mean(1)
        else:
            computing = (is_computing @ self._on_nodes.ranks_of_stages.T).max(1)
        delay = np.diff(times) @ np.maximum(0.0, computing / self.ranks_at_once - 1)
        exchanging = self.exchange_seconds * self.num_stages / np.diff(spans).sum()
        return float(times[-1] - times[0] + (1 - exchanging) * delay)

    @property
    def exchange_seconds(self) -> float:
        """Seconds in which a rank exchanges activations and their gradients with others, mean over stages."""
        in_micro_batch = sum(self._exchanging(each) for its in self.costs for each in its.exchanges)
        return in_micro_batch * self.schedule.micro_batches / self.num_stages

    @cached_property
    def sync_seconds(self) -> float:
        """Seconds from the last pass until all gradients are summed. Stages that finish early sum theirs meanwhile."""
        ends = (intervals[-1].end + self._sum_seconds(stage) for stage, intervals in enumerate(self.timeline.stages))
        return max(ends) - self.timeline.makespan

    @cached_property
    def update_seconds(self) -> float:
        """Seconds of the optimizer, on the stage with most work: replicas divide the update of weights that exist only
        once.
        """
        whole = [sum(its.update for its in self.blocks(stage)) for stage in range(self.num_stages)]
        if self.strategy.shard != "none":
            return self.crowding * max(seconds / self._num_shards(stage) for stage, seconds in enumerate(whole))
        parts = self._on_nodes.sharing if self.shares_memory else [1] * self.num_stages
        return self.crowding * max(its / number for its, number in zip(whole, parts, strict=True))

    @property
    def overhead_seconds(self) -> float:
        """Seconds of hooks, metrics and votes on each rank."""
        return self.crowding * self.overhead

    @property
    def seconds(self) -> float:
        """Seconds of the whole step."""
        return self.pass_seconds + self.sync_seconds + self.update_seconds + self.overhead_seconds

    @cached_property
    def intervals(self) -> tuple[Bounds, Bounds]:
        """Intervals of its seconds that follow from the uncertainty of timings of passes.

        One is for the fastest links that their timings allow, one for the slowest: links are the same for all steps on
        the same nodes. They are for comparisons of such steps; neglected effects make all of them longer.
        """
        fastest, slowest = (self._interval(replace(self, links=self.links.at(end))) for end in (0, 1))
        return fastest, slowest

    def _interval(self, step: MeshStep) -> Bounds:
        shortest, longest = (
            replace(
                step,
                costs=[its.taking(its.spread[end]) for its in self.costs],
                ranks_at_once=self.ranks_at_once / self.spread[end],
            ).seconds
            for end in (0, 1)
        )
        return shortest * (1 - _MODEL_ERROR), longest * (1 + _MODEL_ERROR)

    @property
    def interval(self) -> Bounds:
        """The interval in which the median step of a run is expected, in 9 of 10 runs."""
        return CALIBRATION.interval(self.seconds, self.crowding)

    def may_take_as_long_as(self, other: MeshStep) -> bool:
        """Whether the difference is within the uncertainty of the timings. Both steps use the same links."""
        return any(
            own[0] <= its[1] and its[0] <= own[1] for own, its in zip(self.intervals, other.intervals, strict=True)
        )

    def activations(self) -> Mapping[tuple[int, int], float]:
        """Bytes sent between stages in a step, including gradients of activations: by source and destination node."""
        sent: defaultdict[tuple[int, int], float] = defaultdict(float)
        for chunk, blocks in enumerate(self.chunks[:-1]):
            num_bytes = self.costs[blocks[-1]].output_bytes * self.schedule.micro_batches
            for (source, dest), replicas in self._ways(chunk).items():
                sent[source, dest] += replicas * num_bytes
                sent[dest, source] += replicas * num_bytes
        return sent

    def gradients(self) -> tuple[float, float]:
        """Bytes sent in a step to combine gradients or weights: inside the busiest node, and out of it."""
        nodes, inside, out = self._on_nodes, np.zeros(1), np.zeros(1)
        replicas = ((parts, self._traffic(stage)) for stage, parts in enumerate(nodes.holders))
        experts = (
            (alike, self._traffic_of_experts(nodes.allocation(alike[0]))) for alike in nodes.groups(self._parts_axis)
        )
        for groups, traffic in chain(replicas, experts):
            numbers = nodes.groups_on_nodes(groups)
            inside = inside + numbers * (traffic.messages.num_bytes + traffic.shared.num_bytes)
            out = out + numbers * (traffic.between.num_bytes + traffic.queued_bytes)
        return float(inside.max()), float(out.max())

    def exchanged(self, axis: str) -> Mapping[tuple[int, int], float]:
        """Bytes that the ranks of "tensor", "domain" or "experts" exchange in a step: by source and destination
        node.
        """
        sent: defaultdict[tuple[int, int], float] = defaultdict(float)
        of_kinds: defaultdict[type[LayerExchange], float] = defaultdict(float)  # messages grow with their exchange
        for exchange in (each for cost in self.costs for each in chain(*cost.exchanges) if each.axis == axis):
            of_kinds[type(exchange)] += exchange.num_bytes * self.schedule.micro_batches
        exchanges = [kind(axis, num_bytes) for kind, num_bytes in of_kinds.items()]
        for alike in self._on_nodes.groups(axis) if exchanges else ():
            firsts, numbers = np.unique(alike[:, 0] // self.ranks_per_node, return_counts=True)
            of_group = self._between_nodes(exchanges, alike[0])
            for first, number in zip(firsts.tolist(), numbers.tolist(), strict=True):
                for (source, dest), num_bytes in of_group.items():
                    sent[first + source, first + dest] += number * num_bytes
        return sent

    def _between_nodes(self, exchanges: Sequence[LayerExchange], ranks: np.ndarray) -> Mapping[tuple[int, int], float]:
        """Bytes of the exchanges of one group, by the distances of source and destination from its first node."""
        nodes, places = np.unique(ranks // self.ranks_per_node, return_inverse=True)
        sent, allocation = np.zeros((len(nodes), len(nodes))), self._on_nodes.allocation(ranks)
        for exchange in exchanges:
            for step in _messages(exchange, allocation, self.sums_centrally, self.strategy.on_gpus):
                np.add.at(sent, (places[step.sources], places[step.dests]), step.num_bytes * step.times)
        distances = (nodes - nodes[0]).tolist()
        return {(distances[row], distances[column]): float(sent[row, column]) for row, column in np.argwhere(sent)}

    def _num_shards(self, stage: int) -> int:
        return self.strategy.num_shards(Allocation(self.num_holders, self._on_nodes.sharing[stage]))

    def _traffic(self, stage: int) -> Traffic:
        """Traffic of the replicas of a stage, or of a part of it, at the busiest rank or port."""
        allocation = Allocation(self.num_holders, self._on_nodes.sharing[stage])
        return _strategy_traffic(self.strategy, allocation, self.weight_bytes(stage))

    def _ways(self, chunk: int) -> Mapping[tuple[int, int], int]:
        """The nodes of a chunk and of the next one, and the number of replicas with this pair."""
        source, dest = self.schedule.placement.stages[chunk : chunk + 2]
        return self._on_nodes.ways(source, dest) if source != dest else {}

    def _most_crossing(self, chunk: int) -> int:
        """The most replicas that send the outputs of a chunk from one node to the same other one."""
        return self._on_nodes.most_crossing(*self.schedule.placement.stages[chunk : chunk + 2])

    def _message_seconds(self, chunk: int) -> float:
        """Seconds for the outputs of a chunk; replicas on one node share its port."""
        between = self._most_crossing(chunk)
        link = _known(self.links.between if between else self.links.messages)
        return link.seconds(self.costs[self.chunks[chunk][-1]].output_bytes * max(between, 1))

    def _sum_seconds(self, stage: int) -> float:
        """Seconds to sum the gradients of a stage.

        Those of a whole model are summed during the last backward pass, if possible. This saves only the time in which
        messages need no processor, because the pass needs the same one.
        """
        seconds = self._seconds(self._traffic(stage), self._on_nodes.sharing[stage])
        if self.strategy.overlaps and self.num_stages == 1:
            last = self.timeline.stages[0][-1]
            exchanging = sum(self._exchanging(its.exchanges[1]) for its in self.costs)
            hidden = min(seconds, HIDDEN_SHARE * self.crowding * (last.end - last.begin - exchanging))
            busy = self.crowding * self.links.between.processor_share if self.links.between else 0.0
            seconds -= hidden * max(0.0, 1 - busy)
        return seconds + max(
            self._seconds(self._traffic_of_experts(ranks), ranks.ranks_per_node)
            for ranks in self._on_nodes.allocations[self._parts_axis]
        )

    def _traffic_of_experts(self, ranks: Allocation) -> Traffic:
        """Traffic for the sum over ranks of "experts" of gradients that all of them have; each updates a part."""
        own = self.shared_bytes / (self._on_nodes.sharing[0] if self.shares_memory else 1)
        return traffic_of(_sum(ranks, own, self.strategy.on_gpus), ranks) if own else Traffic()

    def _exchanging(self, exchanges: Iterable[LayerExchange]) -> float:
        """Seconds of these exchanges in sequence, each on the slowest ranks. Little of it overlaps with computing."""
        return sum(
            max(
                self._seconds(
                    _exchange_traffic(its, ranks, self.sums_centrally, self.strategy.on_gpus), ranks.ranks_per_node
                )
                for ranks in self._on_nodes.allocations[its.axis]
            )
            for its in exchanges
        )

    def _seconds(self, traffic: Traffic, together: int) -> float:
        """Seconds of a schedule that runs in each group of ranks; groups on a node share its port."""
        links, sharing = self.links, self.ranks_per_node / together
        between = Load(traffic.between.steps, (traffic.between.num_bytes + traffic.queued_bytes) * sharing)
        loads = ((links.messages, traffic.messages), (links.shared, traffic.shared), (links.between, between))
        return sum(_seconds(link, load) for link, load in loads if load.steps)


def _messages(exchange: LayerExchange, ranks: Allocation, sums_centrally: bool, on_gpus: bool) -> Iterable[Step]:
    """The message schedule for ranks that are distributed over nodes like this."""
    match exchange:
        case AllToAll():
            return pairwise(ranks.world_size, exchange.num_bytes)
        case Borders():
            return borders(ranks.world_size, exchange.num_bytes)
        case Sum(axis="tensor") if sums_centrally:
            return naive(ranks.world_size, exchange.num_bytes)
    return _sum(ranks, exchange.num_bytes, on_gpus)


def _sum(ranks: Allocation, num_bytes: float, on_gpus: bool) -> Iterable[Step]:
    size = ranks.world_size
    return ring(size, num_bytes) if on_gpus else hierarchical(size, num_bytes, ranks.ranks_per_node)


@lru_cache(maxsize=1024)
def _exchange_traffic(exchange: LayerExchange, ranks: Allocation, sums_centrally: bool, on_gpus: bool) -> Traffic:
    if isinstance(exchange, AllToAll):
        return all_to_all(ranks, exchange.num_bytes / ranks.world_size)
    return traffic_of(_messages(exchange, ranks, sums_centrally, on_gpus), ranks)


_strategy_traffic = lru_cache(maxsize=1024)(Strategy.traffic)  # each end of an interval asks again


def _seconds(link: Link | None, load: Load) -> float:
    return _known(link).alpha * load.steps + _known(link).beta * load.num_bytes


def _known(link: Link | None) -> Link:
    if link is None:
        raise SettingsError("a forecast needs the speed of every link, and one is missing")
    return link
