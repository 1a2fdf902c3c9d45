"""Hierarchical reduce-scatter and all-gather of a sharded bucket in host memory.

    gradients   reduce-scatter within the node ──> between nodes ──> all-reduce with the replicas of the shard
    weights         all-gather within the node <── between nodes

So each byte leaves a node once, and each level chooses its algorithm by size. Buffers are whole buckets, 1-D.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpctrain.collectives import by_size
from hpctrain.comm.communicator import Buffer, Communicator, Request, Steps
from hpctrain.comm.operation import Op
from hpctrain.comm.traffic_counter import MeteredCommunicator, TrafficCounter
from hpctrain.parallel.data.weight_partition import DisjointPartition, ShardPeers


def reduce_steps(comm: Communicator, shards: DisjointPartition, buffer: np.ndarray) -> Steps[np.ndarray]:
    """Returns the part of the 1-D `buffer` that this rank owns, which then holds the mean over ranks. All ranks."""
    for peers, part, starts in shards.levels(buffer.size, buffer.itemsize):
        yield from by_size.reduce_scatter_steps(_Subgroup(comm, peers), buffer[part], starts, Op.SUM)
    own = buffer[shards.owned(buffer.size, buffer.itemsize)]
    if shards.replicas:
        yield from by_size.all_reduce_steps(_Subgroup(comm, shards.replicas), own, Op.SUM)
    Op.MEAN.finish(own, comm.size)
    return own


def gather_steps(
    comm: Communicator, shards: DisjointPartition, buffer: np.ndarray, *, is_shared: bool = False
) -> Steps[None]:
    """Fill in the parts of other ranks. `is_shared`: the ranks of a node have one 1-D `buffer`. All ranks."""
    for peers, part, starts in reversed(shards.levels(buffer.size, buffer.itemsize)[is_shared:]):
        yield from by_size.all_gather_steps(_Subgroup(comm, peers), buffer[part], starts)


class _Subgroup(MeteredCommunicator):
    """Some ranks of a communicator, for `isend` and `irecv` only; unlike a split, it takes no messages to create."""

    def __init__(self, comm: Communicator, peers: ShardPeers) -> None:
        super().__init__(comm, TrafficCounter())  # `comm` counts messages itself
        self._ranks: Sequence[int] = peers.ranks
        self.rank, self.size = peers.place, len(peers.ranks)

    def isend(self, buffer: Buffer, dest: int, tag: int = 0) -> Request:
        """Start to send."""
        return self._comm.isend(buffer, self._ranks[dest], tag)

    def irecv(self, buffer: Buffer, source: int, tag: int = 0, at_least: int | None = None) -> Request:
        """Start to receive."""
        return self._comm.irecv(buffer, self._ranks[source], tag, at_least)
