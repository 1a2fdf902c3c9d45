"""Partitions: the part of each bucket that a rank owns, i.e. updates.

With replicated weights every rank owns all of them.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import NamedTuple, Protocol

import numpy as np

from hpctrain.layout.blocks import BlockStarts, aligned_blocks, block, block_start, blocks
from hpctrain.layout.topology import Topology

# Slices begin at multiples of the smallest page size, whatever that of this machine is: a bucket of 4 MiB has only
# 64 pages of 64 KiB, fewer than a node may have ranks. So slices, and the order of sums, are the same on every machine.
_GRAIN_BYTES = 4096


class WeightPartition(Protocol):
    """The part of the weights that this rank owns."""

    @property
    def is_whole(self) -> bool:
        """Whether this rank owns everything, for any model."""

    @property
    def has_all_state(self) -> bool:
        """Whether this rank sees the optimizer state of all weights, whichever rank updates them."""

    @property
    def is_sharded(self) -> bool:
        """Whether only the owner sees its optimizer state, so that only all ranks together have all of it."""

    def owned(self, length: int, itemsize: int) -> slice:
        """The part of a bucket of `length` elements of `itemsize` bytes that this rank updates; it may be empty."""


class ShardPeers(NamedTuple):
    """Ranks that exchange parts of a bucket, and the place of this one among them."""

    ranks: Sequence[int]
    place: int


class ShardLevel(NamedTuple):
    """`peers` divide a `part` of a bucket, into blocks that are counted from its start."""

    peers: ShardPeers
    part: slice
    starts: BlockStarts


class DisjointPartition(WeightPartition, Protocol):
    """A partition in which each part has exactly one owner in each shard group; usually all ranks are one group."""

    @property
    def num_groups(self) -> int:
        """Number of shard groups."""

    @property
    def replicas(self) -> ShardPeers | None:
        """The owners of this rank's part, if there are several."""

    def levels(self, length: int, itemsize: int) -> list[ShardLevel]:
        """How a bucket is divided, and this rank's block again, down to the part that it owns."""

    def all_owned(self, length: int, itemsize: int) -> list[slice]:
        """The part of each of these ranks, in rank order."""


class ReplicatedPartition:
    """Every rank owns all weights, and makes the same updates."""

    is_whole = True
    has_all_state = True
    is_sharded = False

    def owned(self, length: int, itemsize: int) -> slice:
        """The whole bucket."""
        return slice(0, length)


class EmptyPartition:
    """This rank's optimizer updates nothing, because another rank or a server does."""

    is_whole = False
    has_all_state = False
    is_sharded = False

    def owned(self, length: int, itemsize: int) -> slice:
        """An empty part."""
        return slice(0, 0)


@dataclass(frozen=True)
class RootPartition:
    """Rank 0 owns all weights."""

    rank: int
    is_sharded = False

    @property
    def is_whole(self) -> bool:
        """True on rank 0."""
        return self.rank == 0

    @property
    def has_all_state(self) -> bool:
        """True on rank 0."""
        return self.rank == 0

    def owned(self, length: int, itemsize: int) -> slice:
        """The whole bucket on rank 0, else an empty part."""
        return slice(0, 0 if self.rank else length)


@dataclass(frozen=True)
class NodeSlices:
    """Each rank of a node owns a similar number of 4 KiB blocks of each bucket, stored close to its core.

    Attributes:
        local_rank: number of this rank within its node.
        local_size: number of ranks on its node.
        num_owners: the first ranks of every node own something, this many. So slices are the same on nodes with
            different numbers of ranks.
    """

    local_rank: int
    local_size: int
    num_owners: int
    is_whole = False  # also if a small model fits into one block
    has_all_state = True  # in shared memory of the node
    is_sharded = False
    num_groups = 1  # of the ranks of one node
    replicas = None

    def owned(self, length: int, itemsize: int) -> slice:
        """This rank's slice."""
        starts = self.starts(length, itemsize)
        return slice(starts(self.local_rank), starts(self.local_rank + 1))

    def starts(self, length: int, itemsize: int) -> BlockStarts:
        """Of the slices, by local rank."""
        return partial(block_start, length, self.num_owners, grain=_grain(itemsize))

    def levels(self, length: int, itemsize: int) -> list[ShardLevel]:
        """One, of the ranks of the node."""
        peers = ShardPeers(range(self.local_size), self.local_rank)
        return [ShardLevel(peers, slice(0, length), self.starts(length, itemsize))]

    def of(self, bucket: np.ndarray) -> slice:
        """This rank's slice of a bucket, a 1-D array."""
        return self.owned(bucket.size, bucket.itemsize)

    def all_owned(self, length: int, itemsize: int) -> list[slice]:
        """The slice of each rank of the node."""
        cuts = aligned_blocks(length, self.num_owners, _grain(itemsize))
        return cuts + [slice(length, length)] * (self.local_size - self.num_owners)


@dataclass(frozen=True)
class ShardedPartition(ABC):
    """Each rank owns one part, and only the owner has the optimizer state for it.

    (With `NodeSlices`, this state is in memory that all ranks of a node can access.)

    Attributes:
        rank: this rank, among all.
    """

    rank: int
    is_whole = False
    has_all_state = False
    is_sharded = True

    @property
    def num_groups(self) -> int:
        """Number of shard groups."""
        return 1

    @property
    def replicas(self) -> ShardPeers | None:
        """The owners of this rank's part, if there are several."""
        return None

    def owned(self, length: int, itemsize: int) -> slice:
        """This rank's block."""
        peers, part, starts = self.levels(length, itemsize)[-1]
        return slice(part.start + starts(peers.place), part.start + starts(peers.place + 1))

    @abstractmethod
    def levels(self, length: int, itemsize: int) -> list[ShardLevel]:
        """See `DisjointPartition`."""

    @abstractmethod
    def all_owned(self, length: int, itemsize: int) -> list[slice]:
        """The block of each rank."""


@dataclass(frozen=True)
class Shards(ShardedPartition):
    """Each rank of a group owns a similar number of elements of each bucket.

    Attributes:
        size: number of ranks.
    """

    size: int

    def levels(self, length: int, itemsize: int) -> list[ShardLevel]:
        """One, of all ranks."""
        peers = ShardPeers(range(self.size), self.rank)
        return [ShardLevel(peers, slice(0, length), partial(block_start, length, self.size))]

    def all_owned(self, length: int, itemsize: int) -> list[slice]:
        """The block of each rank."""
        return blocks(length, self.size)


@dataclass(frozen=True)
class NodeShards(ShardedPartition):
    """Each slice of `NodeSlices` is divided again, into a block for each node of a shard group.

        bucket   |  slice 0              |  slice 1              |   on every node
        owners   |  A0   |  B0   |  C0   |  A1   |  B1   |  C1   |   A0: local rank 0 of node A
                 |  D0   |  E0   |  F0   |  D1   |  E1   |  F1   |   a second group, with hybrid sharding

    If the owners of a slice, one on each node, exchange their blocks, every node has the complete slice. If nodes have
    the same number of ranks, each rank owns as much as with `Shards`.

    Attributes:
        members: the ranks of each node.
        node, slices: of this rank.
        nodes_per_group: so many consecutive nodes are a shard group.
    """

    members: Sequence[Sequence[int]]
    node: int
    slices: NodeSlices
    nodes_per_group: int

    @classmethod
    def of(cls, rank: int, topology: Topology, nodes_per_group: int = 0) -> NodeShards:
        """By default all nodes are one group. The number of owners on each node is that of the smallest node."""
        members: list[list[int]] = [[] for _ in range(topology.num_nodes)]
        for other, node in enumerate(topology.nodes):
            members[node].append(other)
        node = topology.nodes[rank]
        slices = NodeSlices(members[node].index(rank), len(members[node]), topology.smallest_node)
        return cls(rank, members, node, slices, nodes_per_group or topology.num_nodes)

    @classmethod
    def in_groups(cls, rank: int, topology: Topology, size: int) -> NodeShards:
        """Equal blocks in groups of `size` ranks, which are filled node by node. Each rank counts as a node."""
        ranks = sorted(range(len(topology.nodes)), key=topology.nodes.__getitem__)
        return cls(rank, [(other,) for other in ranks], ranks.index(rank), NodeSlices(0, 1, 1), size)

    @property
    def num_groups(self) -> int:
        """Number of shard groups."""
        return len(self.members) // self.nodes_per_group

    @property
    def groups(self) -> list[int]:
        """The number of the shard group of each rank."""
        return [node // self.nodes_per_group for node, _ in self._places]

    @property
    def replicas(self) -> ShardPeers | None:
        """The owners of this rank's part, if there are several."""
        number, place = divmod(self.node, self.nodes_per_group)
        ranks = self._slice_owners[place :: self.nodes_per_group]
        return ShardPeers(ranks, number) if ranks[1:] else None

    def levels(self, length: int, itemsize: int) -> list[ShardLevel]:
        """The node, and then the owners of this rank's slice in its group."""
        on_node = ShardPeers(self.members[self.node], self.slices.local_rank)
        levels = [ShardLevel(on_node, slice(0, length), self.slices.starts(length, itemsize))]
        size, own = self.nodes_per_group, self.slices.owned(length, itemsize)
        first = self.node // size * size
        if ranks := self._slice_owners[first : first + size]:
            starts = partial(block_start, own.stop - own.start, size)
            levels.append(ShardLevel(ShardPeers(ranks, self.node - first), own, starts))
        return levels

    def all_owned(self, length: int, itemsize: int) -> list[slice]:
        """The block of each rank."""
        starts, size = self.slices.starts(length, itemsize), self.nodes_per_group
        return [
            _shifted(block(starts(local_rank + 1) - starts(local_rank), size, node % size), starts(local_rank))
            for node, local_rank in self._places
        ]

    @cached_property
    def _slice_owners(self) -> list[int]:
        """Of this rank's slice, on each node; none if it owns nothing."""
        local_rank = self.slices.local_rank
        return [ranks[local_rank] for ranks in self.members] if local_rank < self.slices.num_owners else []

    @cached_property
    def _places(self) -> list[tuple[int, int]]:
        """The node and the local rank of each rank."""
        places = {rank: (node, local) for node, ranks in enumerate(self.members) for local, rank in enumerate(ranks)}
        return [places[rank] for rank in range(len(places))]


def _grain(itemsize: int) -> int:
    """In elements. Weights in 16 bits are divided like their master weights in 32."""
    return _GRAIN_BYTES // max(itemsize, 4)


def _shifted(cut: slice, start: int) -> slice:
    return slice(start + cut.start, start + cut.stop)
