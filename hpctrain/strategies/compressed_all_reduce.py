"""The strategy all_reduce with `parallel.compression`: ranks or nodes average compressed gradients."""

from __future__ import annotations

from typing import Any

from hpctrain.collectives.group import Group
from hpctrain.comm.communicator import Steps, run
from hpctrain.comm.operation import Op
from hpctrain.job.settings import Parallel
from hpctrain.parallel.data.components import Components, StrategyInputs
from hpctrain.parallel.data.gradient_sync.gradient_sync import (
    PrivateGradientBuffers,
)
from hpctrain.parallel.data.gradient_sync.node_shared import HierarchicalNodeSharedGradients
from hpctrain.parallel.data.route import Route
from hpctrain.parallel.data.weight_partition import DisjointPartition, NodeSlices, ReplicatedPartition
from hpctrain.parallel.data.weight_sync.node_shared import NodeSharedWeights
from hpctrain.parallel.data.weight_sync.weight_sync import ReplicatedWeights
from hpctrain.parallel.optimizers.divisions import check_shards
from hpctrain.parallel.trainable import Notes, Places
from hpctrain.sharding.build import private_shards, weights_transport
from hpctrain.sharding.gathered_weights import GatheredWeights
from hpctrain.sharding.reduce_scatter import sum_over_shards
from hpctrain.strategies.averaging import (
    BackgroundCollectives,
    CompressedMean,
    CompressionErrors,
    GroupCollectives,
    with_compression_notes,
)
from hpctrain.strategies.node_sums import NodeSums


def build_compressed(inputs: StrategyInputs) -> Components:
    """The components for whole or sharded weights. All ranks."""
    build = _unsharded if inputs.settings.shard == "none" else _sharded
    return with_compression_notes(inputs, build(inputs))


def _unsharded(inputs: StrategyInputs) -> Components:
    group, settings = inputs.group, inputs.settings
    # On one node, ranks that share memory would have nothing to compress.
    shares_memory, notes = inputs.choose_memory() if group.num_nodes > 1 else (False, ())
    if not shares_memory:
        private_gradients = CompressedGradients(group, settings, inputs.seed)
        return Components(ReplicatedPartition(), private_gradients, ReplicatedWeights(), notes=notes)
    slices = inputs.node_slices
    gradients = CompressedNodeSharedGradients(group, slices, settings, inputs.seed)
    return Components(slices, gradients, NodeSharedWeights(group, slices))


def _sharded(inputs: StrategyInputs) -> Components:
    group, settings = inputs.group, inputs.settings
    check_shards(inputs.model, inputs.optimizer, settings.shard)
    shards = private_shards(inputs)
    gradients = CompressedShards(group, shards, settings, inputs.seed)
    return Components(shards, gradients, GatheredWeights(group, shards, weights_transport(inputs)))


class CompressedGradients(CompressedMean, PrivateGradientBuffers):
    """Implements `GradientSync`: each rank gets the mean of the compressed gradients; the error is sent later.

    Every rank decodes the same bytes in the same order, so replicas stay bitwise identical. Each bucket is sent as
    the payload of its compressor (`compress/`). On several nodes, unless parallel.gradient_sync=replicated, a leader
    compresses the sum of its node, as in `CompressedNodeSharedGradients`, and broadcasts the mean there.
    """

    node_sums: NodeSums | None

    def __init__(self, group: Group, settings: Parallel, seed: int) -> None:
        if settings.gradient_sync != "replicated":
            self.node_sums = NodeSums.of(group, num_leaders=group.nodes.num_leaders)
        self.has_node_state = self.node_sums is not None
        CompressedMean.__init__(
            self, GroupCollectives(self.node_sums.across if self.node_sums else group), settings, seed
        )
        PrivateGradientBuffers.__init__(self, group)
        self.description = f"all_reduce ({settings.compression})"

    def finish(self, notes: Notes) -> None:
        """Average every gradient buffer over all ranks."""
        self._group.all_reduce(notes, Op.SUM)
        sums, buffers = self.node_sums, self._gradient_buffers
        if sums:
            for gradient_buffer in buffers:
                with Route(sums.node.comm, sums.node.transport(gradient_buffer)).buffer(gradient_buffer) as buffer:
                    sums.average(buffer)
        for number, (gradient_buffer, places) in enumerate(zip(buffers, self._places, strict=True)):
            if not sums or sums.leader_of(number) == sums.node.rank:
                run(self.mean(number, gradient_buffer, places))
        if sums:
            for number, gradient_buffer in enumerate(buffers):
                sums.node.broadcast(gradient_buffer, sums.leader_of(number))


class CompressedShards(CompressedGradients):
    """Implements `GradientSync`: every rank gets all compressed means, and uses those for what it owns."""

    def __init__(self, group: Group, shards: DisjointPartition, settings: Parallel, seed: int) -> None:
        super().__init__(group, settings, seed)
        self._shards = shards

    def add_owners(self, number: float) -> float:
        """The sum over a shard group."""
        return sum_over_shards(self._group, self._shards, number)


class CompressedNodeSharedGradients(CompressionErrors, HierarchicalNodeSharedGradients):
    """Implements `GradientSync` for several nodes: the sum of each node is compressed, and sent during backward.

        node A  rank 0: buckets 0, 2     rank 1: buckets 1, 3      a leader sums a bucket over the node, compresses ...
                   │                        │
        node B  rank 2: buckets 0, 2     rank 3: buckets 1, 3      ... and averages it with its leaders elsewhere

    So a node compresses each gradient once, and sends as much as a single rank would. Leaders take whole buckets
    instead of slices, because PowerSGD needs whole matrices. Compression errors belong to the node. For compressors
    that are linear (powersgd, random_k), the mean is the same as if each rank had compressed its own gradients.
    """

    has_node_state = True
    fewest_buckets = 2  # each short message takes processor time, but a single bucket would wait for all of backward

    def __init__(self, group: Group, slices: NodeSlices, settings: Parallel, seed: int) -> None:
        CompressionErrors.__init__(self, settings, seed)
        HierarchicalNodeSharedGradients.__init__(self, group, slices)
        self._leaders = [BackgroundCollectives(channel) for channel in self._channels]
        self._places: list[Places] = []
        self.description = f"node_shared ({group.num_nodes} nodes, {settings.compression} between them)"

    def allocate(self, like: Any, length: int, places: Places = ()) -> Any:
        """Allocates memory of this rank that the others of the node can read and write."""
        self._places.append(places)
        return super().allocate(like, length, places)

    def _exchange(self, number: int, channel: int) -> Steps[None]:
        """On its leader: average a bucket, and write each slice into the buffer of its owner. In the background."""
        group = self._group
        if number % self._slices.num_owners != group.local_rank:
            return
        buffers = yield from self._filled(number)
        total = buffers[group.local_rank]
        # With this divisor the mean over nodes is that over ranks, also if nodes have different numbers of them.
        with self._node_mean(buffers, group.size / group.num_nodes) as mean:
            yield from self.feedback(number, mean, self._places[number]).average(mean, self._leaders[channel])
        for buffer, cut in zip(buffers, self._slices.all_owned(total.size, total.itemsize), strict=True):
            if buffer is not total:
                buffer[cut] = total[cut]
