"""Partitions: the part of each bucket that a rank owns, i.e. updates.

With replicated weights every rank owns all of them.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Protocol

import numpy as np

from hpctrain.layout.blocks import BlockStarts, aligned_blocks, block_start, blocks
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


class DisjointPartition(WeightPartition, Protocol):
    """A partition in which each part has exactly one owner among these ranks."""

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

    def owned(self, length: int, itemsize: int) -> slice:
        """This rank's slice."""
        starts = self.starts(length, itemsize)
        return slice(starts(self.local_rank), starts(self.local_rank + 1))

    def starts(self, length: int, itemsize: int) -> BlockStarts:
        """Of the slices, by local rank."""
        return partial(block_start, length, self.num_owners, grain=_grain(itemsize))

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

    def owned(self, length: int, itemsize: int) -> slice:
        """This rank's block."""
        return self.all_owned(length, itemsize)[self.rank]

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

    def all_owned(self, length: int, itemsize: int) -> list[slice]:
        """The block of each rank."""
        return blocks(length, self.size)


@dataclass(frozen=True)
class NodeShards(ShardedPartition):
    """Each slice of `NodeSlices` is divided again, into a block for each node.

        bucket   |  slice 0              |  slice 1              |   on every node
        owners   |  A0   |  B0   |  C0   |  A1   |  B1   |  C1   |   A0: local rank 0 of node A

    If the owners of a slice, one on each node, exchange their blocks, every node has the complete slice. If nodes have
    the same number of ranks, each rank owns as much as with `Shards`.

    Attributes:
        places: of each rank, its node and its number there.
        num_owners: number of ranks on each node that own something, the first ones.
    """

    places: Sequence[tuple[int, int]]
    num_owners: int

    @classmethod
    def of(cls, rank: int, topology: Topology) -> NodeShards:
        """The number of owners on each node is that of the smallest node."""
        places = [(node, topology.local_rank(other)) for other, node in enumerate(topology.nodes)]
        return cls(rank, places, topology.smallest_node)

    @property
    def owners(self) -> Sequence[int]:
        """The ranks that own blocks of this rank's slice, in the order of nodes; only itself, if it owns nothing."""
        _, mine = self.places[self.rank]
        owners = [rank for rank, (_, its) in enumerate(self.places) if its == mine < self.num_owners]
        return sorted(owners, key=lambda rank: self.places[rank][0]) or [self.rank]

    def all_owned(self, length: int, itemsize: int) -> list[slice]:
        """The block of each rank."""
        num_nodes = max(node for node, _ in self.places) + 1
        slices = aligned_blocks(length, self.num_owners, _grain(itemsize))
        cuts = [blocks(its.stop - its.start, num_nodes) for its in slices]
        return [
            _shifted(cuts[its][node], slices[its].start) if its < self.num_owners else slice(length, length)
            for node, its in self.places
        ]


def _grain(itemsize: int) -> int:
    """In elements. Weights in 16 bits are divided like their master weights in 32."""
    return _GRAIN_BYTES // max(itemsize, 4)


def _shifted(cut: slice, start: int) -> slice:
    return slice(start + cut.start, start + cut.stop)
