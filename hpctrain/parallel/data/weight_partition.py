"""Partitions: the part of each bucket that a rank owns, i.e. updates.

With replicated weights every rank owns all of them.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, Protocol

import numpy as np

from hpctrain.layout.blocks import BlockStarts, aligned_blocks, block_start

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

    @property
    @abstractmethod
    def groups(self) -> list[int]:
        """The number of the shard group of each rank."""

    @abstractmethod
    def levels(self, length: int, itemsize: int) -> list[ShardLevel]:
        """See `DisjointPartition`."""

    @abstractmethod
    def all_owned(self, length: int, itemsize: int) -> list[slice]:
        """The block of each rank."""


def _grain(itemsize: int) -> int:
    """In elements. Weights in 16 bits are divided like their master weights in 32."""
    return _GRAIN_BYTES // max(itemsize, 4)
