"""Chooses the components of `parallel.shard`, for the ranks and the devices of a model."""

from __future__ import annotations

from hpctrain.arrays.freed_memory import return_freed_memory_for
from hpctrain.collectives.device.transport import DeviceTransport
from hpctrain.comm.available_memory import free_memory, left_by_ulimit, left_by_ulimits
from hpctrain.parallel.data.components import Components, StrategyInputs
from hpctrain.parallel.data.gradient_sync.gradient_sync import GradientSync
from hpctrain.parallel.data.gradient_sync.node_shared import NodeSharedGradients
from hpctrain.parallel.data.weight_partition import DisjointPartition
from hpctrain.parallel.data.weight_sync.node_shared import NodeSharedWeights
from hpctrain.parallel.data.weight_sync.weight_sync import WeightSync
from hpctrain.parallel.memory import is_torch
from hpctrain.parallel.optimizers.divisions import check_shards
from hpctrain.sharding.device_reduce_scatter import (
    DeviceReduceScatter,
    DeviceReduceScatterBetweenGathers,
    DeviceReduceScatterInTurns,
    DeviceStepReduceScatter,
)
from hpctrain.sharding.gathered_weights import GatheredWeights, NodeGatheredWeights
from hpctrain.sharding.hybrid_transport import HybridTransport
from hpctrain.sharding.partitions import NodeShards, Shards
from hpctrain.sharding.reduce_scatter import (
    BackwardReduceScatter,
    ReduceScatterBetweenGathers,
    ReduceScatterGradients,
    StepReduceScatter,
)

# Small arrays cut up the memory of freed gradients, so a heap that keeps it may grow to the size of the whole model.
_MOST_FRAGMENTED_BYTES = 64 * 2**20


def build_sharded(inputs: StrategyInputs) -> Components:
    """Ranks of one node share the memory of the weights if possible: then these need not be gathered."""
    group, settings = inputs.group, inputs.settings
    check_shards(inputs.model, inputs.optimizer, settings.shard)
    shards = private_shards(inputs)
    shares_memory = not inputs.why_not_shared() and not _needs_own_shards(inputs)
    nodes_per_group = _nodes_per_group(inputs) if shares_memory else 0
    if nodes_per_group and group.num_nodes == 1:
        slices = inputs.node_slices
        weights: WeightSync = NodeSharedWeights(group, slices)
        if settings.shard == "optimizer":
            return Components(slices, NodeSharedGradients(group, slices), weights)
        return Components(slices, _sharded_gradients(inputs, slices), weights)
    if nodes_per_group == 1 or (nodes_per_group and settings.shard != "parameters"):
        shards = by_node = NodeShards.of(group.rank, group.topology, nodes_per_group)
        weights = NodeGatheredWeights(group, by_node)
    elif settings.shard != "parameters":
        weights = GatheredWeights(group, shards, weights_transport(inputs))
    elif is_torch(inputs.model) and not inputs.in_stages:
        return _gathered_in_passes(inputs, shards)
    else:
        weights = _weights_for_step(inputs, shards, weights_transport(inputs))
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


def private_shards(inputs: StrategyInputs) -> DisjointPartition:
    """Within nodes first, unless NCCL sees to that, or ranks of larger nodes would own nothing without need."""
    group, settings, fewest = inputs.group, inputs.settings, inputs.group.nodes.num_leaders
    if hybrid := _hybrid(inputs):
        return hybrid.shards
    by_nodes = settings.shard_group == "node" or fewest * group.num_nodes == group.size
    if by_nodes and group.num_nodes > 1 and not inputs.transport and (nodes_per_group := _nodes_per_group(inputs)):
        return NodeShards.of(group.rank, group.topology, nodes_per_group)
    size = settings.num_shards(group.size, fewest)
    return Shards(group.rank, size) if size == group.size else NodeShards.in_groups(group.rank, group.topology, size)


def weights_transport(inputs: StrategyInputs) -> DeviceTransport | None:
    """Ranks start gradients without comparing, so weights go by the group's own, on which every call is compared."""
    return inputs.transport and (_hybrid(inputs) or inputs).group.transport(inputs.like)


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
    group, hybrid = inputs.group, _hybrid(inputs)
    transport = hybrid or inputs.transport
    if inputs.settings.shard == "optimizer":
        if inputs.transport:
            return DeviceReduceScatter(group, shards, inputs.transport, hybrid)
        return ReduceScatterGradients(group, shards)
    if inputs.in_stages:
        return DeviceStepReduceScatter(group, shards, transport) if transport else StepReduceScatter(group, shards)
    if transport:
        return DeviceReduceScatterInTurns(group, shards, transport)
    return BackwardReduceScatter(group, shards, layers_meet=inputs.has_sync_batch_norm)


def _gathered_in_passes(inputs: StrategyInputs, shards: DisjointPartition) -> Components:
    from hpctrain.sharding.torch_bucket_memory import BucketMemory, affordable_capacity
    from hpctrain.sharding.torch_fully_sharded import TorchWeightsOnDemand

    group, hybrid = inputs.group, _hybrid(inputs)
    transport = (hybrid or inputs).transport
    gradients = (
        DeviceReduceScatterBetweenGathers(group, shards, hybrid or transport)
        if transport
        else ReduceScatterBetweenGathers(group, shards)
    )
    model_bytes = sum(parameter.nbytes for parameter in inputs.model.parameters())
    free_bytes = min(free_memory() / group.local_size, left_by_ulimits())
    shard_bytes = model_bytes * shards.num_groups // group.size
    gradients.memory = BucketMemory(affordable_capacity(model_bytes, shard_bytes, free_bytes))
    weights = TorchWeightsOnDemand(group, shards, transport, gradients)
    if model_bytes > _MOST_FRAGMENTED_BYTES:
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


def _hybrid(inputs: StrategyInputs) -> HybridTransport | None:
    assert isinstance(inputs.hybrid, HybridTransport | None)
    return inputs.hybrid
