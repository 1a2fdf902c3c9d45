"""Weights of which each rank updates its own part: their buckets are all-gathered, by a transport or over MPI."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from hpctrain.arrays.library import bits_of, host_buffer
from hpctrain.collectives.agreement import fingerprint
from hpctrain.collectives.calls import NOTHING
from hpctrain.collectives.device.transport import DeviceTransport
from hpctrain.collectives.group import Group
from hpctrain.comm.communicator import run
from hpctrain.parallel.data.weight_partition import DisjointPartition
from hpctrain.parallel.data.weight_sync.node_shared import NodeWeights
from hpctrain.parallel.data.weight_sync.weight_sync import OneModel, PrivateWeights
from hpctrain.sharding.partitions import NodeShards
from hpctrain.sharding.shard_exchange import gather_steps


def gather_buckets(
    group: Group, shards: DisjointPartition, buckets: Sequence[Any], transport: DeviceTransport | None = None
) -> None:
    """Fill in the parts of the other ranks, as bits without arithmetic. `buckets` are 1-D. All ranks."""
    if transport is None:
        for bucket in buckets:
            with group.traffic.timed(), host_buffer(bits_of(bucket)) as buffer:
                run(gather_steps(group.comm, shards, buffer))
        return
    require_same_gather(group, buckets)
    works = [transport.all_gather(bucket, bucket[shards.owned(len(bucket), bucket.itemsize)]) for bucket in buckets]
    for work in works:
        work.wait()


def require_same_gather(group: Group, buckets: Sequence[Any]) -> None:
    """Raise DifferentCallsError unless all hosts are about to gather such buckets: NCCL would not notice."""
    name = "all_gather of shards"
    with group.calls.collective(name, NOTHING):
        group.nodes.group_barrier(fingerprint(name, *(bucket.nbytes for bucket in buckets)))


class GatheredWeights(PrivateWeights, OneModel):
    """Implements `WeightSync`: each rank updates its part, and each bucket is then all-gathered.

    Bytes sent per rank and step: (p-1)/p of the weights.
    """

    def __init__(self, group: Group, shards: DisjointPartition, transport: DeviceTransport | None = None) -> None:
        self._group, self._shards, self._transport = group, shards, transport

    def after_step(self) -> None:
        """Gather the updated weights; 16-bit weights are sent as they are."""
        gather_buckets(self._group, self._shards, [bucket.weights for bucket in self._buckets], self._transport)


class NodeGatheredWeights(NodeWeights):
    """Implements `WeightSync`: each rank gathers its slice from the ranks of other nodes that have updated parts of it.

        node A   |  a0  .  |  a1  .  |          |  a0  b0  |  a1  b1  |        rank 0: slice 0, from rank 0 of node B
        node B   |  .  b0  |  .  b1  |    ->    |  a0  b0  |  a1  b1  |        rank 1: slice 1, from rank 1 of node B

    Bytes sent per step: (N-1)/N of its slice by each owner, so (N-1)/N of the weights by each of N nodes.
    """

    def __init__(self, group: Group, shards: NodeShards) -> None:
        super().__init__(group, shards.slices)
        self._shards = shards

    def after_step(self) -> None:
        """No other rank of the node writes this slice, and none reads it yet."""
        with self._group.traffic.timed():
            for bucket in self._buckets:
                with host_buffer(bits_of(bucket.weights)) as buffer:
                    run(gather_steps(self._group.comm, self._shards, buffer, is_shared=True))
            self._group.nodes.barrier()


class FullyShardedWeights(PrivateWeights, OneModel):
    """Base for weights of which each rank stores a part, gathered when they are used."""

    def __init__(self, group: Group, shards: DisjointPartition, transport: DeviceTransport | None = None) -> None:
        self._group, self._shards, self._transport = group, shards, transport

    def common(self) -> Sequence[slice]:
        """Empty: each weight exists on only one rank."""
        return [slice(0, 0)] * len(self._buckets)

    def after_step(self) -> None:
        """Does nothing: weights are gathered when they are used."""
