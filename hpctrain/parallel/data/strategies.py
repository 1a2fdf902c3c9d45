"""Table of strategies: creates the components of a plan from the settings of a job. Only used by `Plan.build`.

A job imports only the strategy that it uses: gossip, hogwild, local SGD and parameter servers are imported inside the
function that builds them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any

from hpctrain.arrays.freed_memory import return_freed_memory_for
from hpctrain.collectives.device.transport import DeviceTransport
from hpctrain.collectives.group import Group
from hpctrain.comm.available_memory import left_by_ulimit
from hpctrain.comm.copy_on_write import reports_written_pages
from hpctrain.comm.rank_ranges import named
from hpctrain.errors import ModelError, SettingsError
from hpctrain.job.settings import Parallel
from hpctrain.parallel.checks.raise_together import raise_together
from hpctrain.parallel.data.averaging import (
    BackgroundCollectives,
    CompressedMean,
    GroupCollectives,
    PlainMean,
    notes_on_compression,
)
from hpctrain.parallel.data.execution_mode import Asynchronous, ExecutionMode
from hpctrain.parallel.data.gradient_sync.all_reduce import (
    AllReduceGradients,
    BackwardAllReduce,
    CompressedGradients,
    DeviceAllReduce,
)
from hpctrain.parallel.data.gradient_sync.gradient_sync import Accumulation, GradientSync, OwnGradients
from hpctrain.parallel.data.gradient_sync.node_shared import (
    CompressedNodeSharedGradients,
    HierarchicalNodeSharedGradients,
    NodeSharedGradients,
)
from hpctrain.parallel.data.route import OverlappedRoute, Route
from hpctrain.parallel.data.weight_partition import (
    DisjointPartition,
    EmptyPartition,
    NodeShards,
    NodeSlices,
    ReplicatedPartition,
    RootPartition,
    Shards,
    WeightPartition,
)
from hpctrain.parallel.data.weight_sync.node_shared import NodeGatheredWeights, NodeSharedWeights
from hpctrain.parallel.data.weight_sync.replicated import GatheredWeights, ReplicatedWeights, WeightsFromRoot
from hpctrain.parallel.data.weight_sync.weight_sync import WeightSync
from hpctrain.parallel.memory import is_on_gpu, is_torch, why_not_shared, why_not_standard
from hpctrain.parallel.optimizers.divisions import check_central, check_shards
from hpctrain.parallel.precision import Precision
from hpctrain.parallel.trainable import one_or_more
from hpctrain.sharding.device_reduce_scatter import (
    DeviceReduceScatter,
    DeviceReduceScatterBetweenGathers,
    DeviceReduceScatterInTurns,
    DeviceStepReduceScatter,
)
from hpctrain.sharding.hybrid_transport import HybridTransport
from hpctrain.sharding.reduce_scatter import (
    BackwardReduceScatter,
    CompressedShards,
    ReduceScatterBetweenGathers,
    ReduceScatterGradients,
    StepReduceScatter,
)
from hpctrain.strategies.central import CentralGradients, CompressedCentralGradients
from hpctrain.strategies.reproducible import ReproducibleGradients

if TYPE_CHECKING:
    from hpctrain.layout.mixing import Mixing
    from hpctrain.strategies.local_steps import Anchor

# Small arrays cut up the memory of freed buckets, so a heap that keeps it may grow to the size of the whole model.
_MOST_FRAGMENTED_BYTES = 64 * 2**20


@dataclass(frozen=True)
class StrategyInputs:
    """Arguments for creating a strategy.

    Attributes:
        group: the ranks of the data axis.
        model, optimizer: of any library, only inspected. There may be several optimizers.
        settings: section `parallel` of a job, with settings that can be combined.
        algorithm: of the all-reduce; see `collectives.all_reduce`.
        seed: of the run, for random numbers.
        micro_batches: of the global batch, whose gradients are summed in a fixed order; 0: any order.
        precision: which parts are computed in 16 bits.
        in_stages: whether a rank holds a stage of the model, and makes many passes with few samples per step.
        accumulates: whether a rank makes several passes per step.
        transport: of `group`, for the arrays of the model; None if they go over MPI.
        like: an empty array with the library and device of the model; not None if there is a transport.
        hybrid: the transports of shard groups, if there are several.
    """

    group: Group
    model: Any
    optimizer: Any
    settings: Parallel
    algorithm: str
    seed: int
    micro_batches: int = 0
    precision: Precision = field(default_factory=Precision)
    in_stages: bool = False
    accumulates: bool = False
    transport: DeviceTransport | None = None
    like: Any = None
    hybrid: HybridTransport | None = None

    @property
    def route(self) -> Route:
        """For messages of the main thread."""
        return Route(self.group.comm, self.transport)

    @property
    def transported(self) -> Any:
        """`like`, if there is a transport; else None."""
        return self.like if self.transport else None


@dataclass(frozen=True)
class Components:
    """The components of a strategy; see `Plan`.

    By default all ranks step together and read batches, and gradients are summed in the gradient buffers.
    """

    partition: WeightPartition
    gradient_sync: GradientSync
    weight_sync: WeightSync
    execution_mode: ExecutionMode | None = None
    num_readers: int = 0
    accumulation: Accumulation | None = None
    notes: tuple[str, ...] = ()


def _all_reduce(inputs: StrategyInputs) -> Components:
    if inputs.micro_batches:
        return _reproducible(inputs)
    return _with_compression_notes(inputs, _unsharded(inputs) if inputs.settings.shard == "none" else _sharded(inputs))


def _with_compression_notes(inputs: StrategyInputs, components: Components) -> Components:
    group = inputs.group
    senders = (group.num_nodes, "nodes") if components.gradient_sync.has_node_state else (group.size, "ranks")
    return replace(components, notes=components.notes + notes_on_compression(inputs.settings, inputs.like, *senders))


def _unsharded(inputs: StrategyInputs) -> Components:
    group, settings = inputs.group, inputs.settings
    compresses = settings.compression != "none"
    is_private = settings.gradient_sync == "auto" and (inputs.transport or is_on_gpu(inputs.model))
    # On one node, ranks that share memory would have nothing to compress.
    asked = "replicated" if is_private or (compresses and group.num_nodes == 1) else settings.gradient_sync
    obstacle = "" if asked == "replicated" else _why_not_shared(inputs)
    if asked == "replicated" or obstacle:
        notes = [f"ranks do not share the memory of weights and gradients: {obstacle}"] if obstacle else []
        return Components(ReplicatedPartition(), _replicated(inputs), ReplicatedWeights(), notes=tuple(notes))
    slices = NodeSlices(group.local_rank, group.local_size, group.nodes.num_leaders)
    if compresses:
        gradients: GradientSync = CompressedNodeSharedGradients(group, slices, settings, inputs.seed)
    else:
        gradients = (NodeSharedGradients if group.num_nodes == 1 else HierarchicalNodeSharedGradients)(group, slices)
    return Components(slices, gradients, NodeSharedWeights(group, slices))


def _replicated(inputs: StrategyInputs) -> GradientSync:
    group, settings = inputs.group, inputs.settings
    if settings.compression != "none":
        return CompressedGradients(group, settings, inputs.seed)
    if inputs.transport:
        return DeviceAllReduce(group, inputs.transport)
    # Models of hpctrain.nn do not report gradients during backward. Those of 16 bits are summed elsewhere until the
    # last pass has ended.
    reports = is_torch(inputs.model) and not (inputs.precision.sixteen_bits and inputs.accumulates)
    if group.num_nodes > 1 and inputs.algorithm == "auto" and reports and not is_on_gpu(inputs.model):
        return BackwardAllReduce(group)
    return AllReduceGradients(group, inputs.algorithm)


def _why_not_shared(inputs: StrategyInputs) -> str:
    if inputs.transport:
        return "a transport carries them"
    if inputs.precision.sixteen_bits and inputs.settings.shard == "parameters":
        return "16-bit weights are only kept while they are used"
    if not reports_written_pages():
        return "/proc/self/pagemap, which shows the pages that a process has modified, is not available"
    return why_not_shared(inputs.model, inputs.optimizer)


def _sharded(inputs: StrategyInputs) -> Components:
    """Ranks of one node share the memory of the weights if possible: then these need not be gathered."""
    group, settings = inputs.group, inputs.settings
    check_shards(inputs.model, inputs.optimizer, settings.shard)
    shards = _private_shards(inputs)
    if settings.compression != "none":
        compressed = CompressedShards(group, shards, settings, inputs.seed)
        return Components(shards, compressed, GatheredWeights(group, shards, _weights_transport(inputs)))
    shares_memory = not _why_not_shared(inputs) and not _needs_own_shards(inputs)
    nodes_per_group = _nodes_per_group(inputs) if shares_memory else 0
    if nodes_per_group and group.num_nodes == 1:
        slices = NodeSlices(group.local_rank, group.local_size, group.nodes.num_leaders)
        weights: WeightSync = NodeSharedWeights(group, slices)
        if settings.shard == "optimizer":
            return Components(slices, NodeSharedGradients(group, slices), weights)
        return Components(slices, _sharded_gradients(inputs, slices), weights)
    if nodes_per_group == 1 or (nodes_per_group and settings.shard != "parameters"):
        shards = by_node = NodeShards.of(group.rank, group.topology, nodes_per_group)
        weights = NodeGatheredWeights(group, by_node)
    elif settings.shard != "parameters":
        weights = GatheredWeights(group, shards, _weights_transport(inputs))
    elif is_torch(inputs.model) and not inputs.in_stages:
        return _gathered_in_passes(inputs, shards)
    else:
        weights = _weights_for_step(inputs, shards, _weights_transport(inputs))
    return Components(shards, _sharded_gradients(inputs, shards), weights)


def _nodes_per_group(inputs: StrategyInputs) -> int:
    """Number of nodes in a shard group; 0 if groups are not equally many whole nodes."""
    group, fewest = inputs.group, inputs.group.nodes.num_leaders
    if inputs.settings.shard_group == "node":
        return 1
    size = inputs.settings.num_shards(group.size, fewest)
    if size == group.size:
        return group.num_nodes
    return size // fewest if fewest * group.num_nodes == group.size and not size % fewest else 0


def _private_shards(inputs: StrategyInputs) -> DisjointPartition:
    """Within nodes first, unless NCCL sees to that, or ranks of larger nodes would own nothing without need."""
    group, settings, fewest = inputs.group, inputs.settings, inputs.group.nodes.num_leaders
    if inputs.hybrid:
        return inputs.hybrid.shards
    by_nodes = settings.shard_group == "node" or fewest * group.num_nodes == group.size
    if by_nodes and group.num_nodes > 1 and not inputs.transport and (nodes_per_group := _nodes_per_group(inputs)):
        return NodeShards.of(group.rank, group.topology, nodes_per_group)
    size = settings.num_shards(group.size, fewest)
    return Shards(group.rank, size) if size == group.size else NodeShards.in_groups(group.rank, group.topology, size)


def _weights_transport(inputs: StrategyInputs) -> DeviceTransport | None:
    """Ranks start gradients without comparing, so weights go by the group's own, on which every call is compared."""
    return inputs.transport and (inputs.hybrid or inputs).group.transport(inputs.like)


def _needs_own_shards(inputs: StrategyInputs) -> bool:
    """Whether the one copy of a node cannot take the place of shard=parameters. All ranks.

    Each rank maps all of it, which counts against `ulimit -v`, and has the frozen weights in its own memory.
    """
    if inputs.settings.shard != "parameters" or not is_torch(inputs.model):
        return False
    from hpctrain.torch_support.tracing.torch_deferred_init import is_deferred

    weights = [*inputs.model.parameters()]
    trained = sum(p.nbytes for p in weights if p.requires_grad)
    frozen = sum(p.nbytes for p in weights if not p.requires_grad and is_deferred(p))
    mapped = 4 * trained + frozen  # two views of the weights, and Adam's state
    is_needed = (frozen > trained and not inputs.in_stages) or mapped > left_by_ulimit() / 2
    return any(inputs.group.comm.gather_objects(is_needed))


def _sharded_gradients(inputs: StrategyInputs, shards: DisjointPartition) -> GradientSync:
    group, transport = inputs.group, inputs.hybrid or inputs.transport
    if inputs.settings.shard == "optimizer":
        if inputs.transport:
            return DeviceReduceScatter(group, shards, inputs.transport, inputs.hybrid)
        return ReduceScatterGradients(group, shards)
    if inputs.in_stages:
        return DeviceStepReduceScatter(group, shards, transport) if transport else StepReduceScatter(group, shards)
    return DeviceReduceScatterInTurns(group, shards, transport) if transport else BackwardReduceScatter(group, shards)


def _gathered_in_passes(inputs: StrategyInputs, shards: DisjointPartition) -> Components:
    from hpctrain.sharding.torch_fully_sharded import TorchWeightsOnDemand

    group, transport = inputs.group, (inputs.hybrid or inputs).transport
    gradients = (
        DeviceReduceScatterBetweenGathers(group, shards, inputs.hybrid or transport)
        if transport
        else ReduceScatterBetweenGathers(group, shards)
    )
    weights = TorchWeightsOnDemand(group, shards, transport, gradients)
    if sum(parameter.nbytes for parameter in inputs.model.parameters()) > _MOST_FRAGMENTED_BYTES:
        return_freed_memory_for(weights)
    return Components(shards, gradients, weights)


def _weights_for_step(
    inputs: StrategyInputs, shards: DisjointPartition, transport: DeviceTransport | None
) -> WeightSync:
    if not is_torch(inputs.model):
        from hpctrain.sharding.nn_fully_sharded import NnWeightsForStep

        return NnWeightsForStep(inputs.group, shards, transport)
    from hpctrain.sharding.torch_fully_sharded import TorchWeightsForStep

    return TorchWeightsForStep(inputs.group, shards, transport)


def _reproducible(inputs: StrategyInputs) -> Components:
    group, micro_batches = inputs.group, inputs.micro_batches
    gradients = ReproducibleGradients(group, inputs.route, micro_batches)
    idle = group.calls.world_ranks[micro_batches:]
    notes = [f"{named(idle)} idle: training.micro_batches is only {micro_batches}"] if idle else []
    if is_on_gpu(inputs.model):
        notes.append("kernels on a GPU may sum in any order: bitwise identical results are only guaranteed on CPUs")
    return Components(ReplicatedPartition(), gradients, ReplicatedWeights(), accumulation=gradients, notes=tuple(notes))


def _central(inputs: StrategyInputs) -> Components:
    group, settings = inputs.group, inputs.settings
    if why_not_standard(inputs.model, inputs.optimizer):
        without_weights = inputs.optimizer if group.rank else []
        raise_together(group, lambda: check_central(inputs.model, without_weights))
    gradients = (
        CentralGradients(group, inputs.route)
        if settings.compression == "none"
        else CompressedCentralGradients(group, inputs.route, settings, inputs.seed)
    )
    return Components(RootPartition(group.rank), gradients, WeightsFromRoot(group))


def _local_sgd(inputs: StrategyInputs) -> Components:
    from hpctrain.strategies.local_steps import Anchor

    return _local_steps(inputs, partial(Anchor, inputs.settings.elasticity or 1.0))


def _diloco(inputs: StrategyInputs) -> Components:
    from hpctrain.strategies.local_steps import NesterovAnchor

    settings = inputs.settings
    return _local_steps(inputs, partial(NesterovAnchor, settings.outer_lr, settings.outer_momentum))


def _local_steps(inputs: StrategyInputs, make_anchor: Callable[[Any], Anchor]) -> Components:
    from hpctrain.strategies.local_steps import ElasticSteps, LocalSteps, OverlappedSteps
    from hpctrain.strategies.sync_schedule import SyncSchedule

    group, settings = inputs.group, inputs.settings
    route = OverlappedRoute(group, inputs.transported) if settings.overlap else None
    ranks = BackgroundCollectives(route.comm, route.transport) if route else GroupCollectives(group)
    mean = PlainMean(ranks) if settings.compression == "none" else CompressedMean(ranks, settings, inputs.seed)
    schedule = SyncSchedule(settings.sync_every, settings.sync_growth, settings.fragments)
    kind = ElasticSteps if settings.elasticity else partial(OverlappedSteps, route=route) if route else LocalSteps
    gradients = OwnGradients(group, f"{settings.strategy} (averages every {settings.sync_every} steps)")
    weights = kind(group, schedule, mean, make_anchor)
    return _with_compression_notes(inputs, Components(ReplicatedPartition(), gradients, weights))


def _parameter_server(inputs: StrategyInputs) -> Components:
    from hpctrain.strategies.parameter_server.asynchronous import PulledWeights, PushedGradients
    from hpctrain.strategies.parameter_server.shards import Servers
    from hpctrain.strategies.parameter_server.synchronous import GradientsToServers, WeightsFromServers
    from hpctrain.strategies.parameter_server.worker import PushCodec

    group, settings, optimizer = inputs.group, inputs.settings, inputs.optimizer
    if len(one_or_more(optimizer)) > 1:
        raise SettingsError("strategy=parameter_server only supports one optimizer: use all_reduce")
    if obstacle := why_not_standard(inputs.model, optimizer):
        raise ModelError(f"servers update parts of the weights, but {obstacle}: use parallel.strategy=all_reduce")
    servers = Servers.of(settings, group.size)
    if settings.consistency == "synchronous":
        gradients = GradientsToServers(group, inputs.route, servers, settings, inputs.seed)
        weights_of_all = WeightsFromServers(group, inputs.route, servers, optimizer)
        return Components(EmptyPartition(), gradients, weights_of_all, num_readers=len(servers.workers))
    bound = settings.max_staleness if settings.consistency == "bounded" else math.inf
    execution_mode = Asynchronous(group, is_ready=lambda step: weights.is_ready(step))
    pushes = PushCodec(settings, inputs.seed)
    weights = PulledWeights(group, servers, pushes, optimizer, bound, execution_mode.poll, inputs.transported)
    why = "servers that are also workers serve in a thread, which cannot use NCCL"
    is_avoidable = inputs.transport and not weights.is_on_device
    notes = _through_host(inputs, why, "dedicated_servers=true") if is_avoidable else ()
    pushed = PushedGradients(group, weights)
    return Components(EmptyPartition(), pushed, weights, execution_mode, len(servers.workers), notes=notes)


def _through_host(inputs: StrategyInputs, why: str, setting: str) -> tuple[str, ...]:
    """The note of a strategy that cannot keep a model on its GPU."""
    note = f"each step copies the model through host memory, because {why}: parallel.{setting} keeps it on the GPU"
    return (note,) if is_on_gpu(inputs.model) else ()


def _check_shard_groups(settings: Parallel, size: int) -> None:
    if size % settings.num_shards(size, 1):
        raise SettingsError(
            f"parallel.shard_group={settings.shard_group} does not divide the {size} ranks that hold the same weights: "
            f"use a divisor of {size}, node or all"
        )


def _check_servers(settings: Parallel, size: int) -> None:
    from hpctrain.strategies.parameter_server.shards import Servers

    Servers.of(settings, size)


def _hogwild(inputs: StrategyInputs) -> Components:
    from hpctrain.strategies.hogwild import HogwildGradients, HogwildWeights

    group, locking = inputs.group, inputs.settings.locking
    weights = HogwildWeights(group, locking)
    gradients = HogwildGradients(group, weights, locking)
    notes = _through_host(inputs, "hogwild's shared weights are there", "strategy=local_sgd")
    return Components(ReplicatedPartition(), gradients, weights, Asynchronous(group), notes=notes)


def _gossip(inputs: StrategyInputs) -> Components:
    """Raises SettingsError for a mixing matrix that does not fit, MeshError if a topology does not support this number
    of ranks.
    """
    from hpctrain.strategies.gossip.compressed import CompressedGossipWeights
    from hpctrain.strategies.gossip.d_psgd import GossipWeights, OverlappedGossipWeights
    from hpctrain.strategies.gossip.gradient_tracking import TrackedGradients, TrackingGossipWeights
    from hpctrain.strategies.gossip.neighbourhood import Neighbourhood
    from hpctrain.strategies.gossip.push_sum import PushSumWeights

    group, settings = inputs.group, inputs.settings
    mixing = _mixing(settings, group.size, inputs.seed)
    topology = settings.mixing_matrix or settings.topology
    near = Neighbourhood(inputs.route, mixing)
    details = [settings.gossip, topology, *([settings.compression] if settings.compression != "none" else [])]
    gradients = OwnGradients(group, f"gossip ({', '.join(details)})")
    if settings.gossip == "gradient_tracking":
        tracked = TrackedGradients(group, Neighbourhood(inputs.route, mixing), gradients.description)
        return Components(ReplicatedPartition(), tracked, TrackingGossipWeights(group, near, topology, tracked))
    if settings.gossip == "push_sum":
        weights: WeightSync = PushSumWeights(group, near, topology)
    elif settings.compression != "none":
        weights = CompressedGossipWeights(group, near, topology, settings, inputs.seed)
    elif settings.overlap:
        weights = OverlappedGossipWeights(group, OverlappedRoute(group, inputs.transported), mixing, topology)
    else:
        weights = GossipWeights(group, near, topology)
    return Components(ReplicatedPartition(), gradients, weights)


def _mixing(settings: Parallel, size: int, seed: int) -> Mixing:
    """The mixing weights of the neighbours."""
    from hpctrain.layout.mixing import Mixing
    from hpctrain.layout.mixing_matrix import Stochastic

    if settings.mixing_matrix:
        stochastic = Stochastic.COLUMNS if settings.gossip == "push_sum" else Stochastic.DOUBLY
        return Mixing.of_file(settings.mixing_matrix, size, stochastic)
    return Mixing.of(settings.topology, size, seed)


def _not_chosen(inputs: StrategyInputs) -> Components:
    raise SettingsError(
        "strategy=auto only works with `python -m hpctrain.train`, which can time the model: choose a "
        "strategy for your own Plan, e.g. all_reduce"
    )


STRATEGIES: Mapping[str, Callable[[StrategyInputs], Components]] = {
    "auto": _not_chosen,
    "all_reduce": _all_reduce,
    "central": _central,
    "parameter_server": _parameter_server,
    "hogwild": _hogwild,
    "gossip": _gossip,
    "local_sgd": _local_sgd,
    "diloco": _diloco,
}

SIZE_CHECKS: Mapping[str, Callable[[Parallel, int], None]] = {
    "all_reduce": _check_shard_groups,
    "parameter_server": _check_servers,
}
"""Checks for strategies that need a certain number of ranks."""
