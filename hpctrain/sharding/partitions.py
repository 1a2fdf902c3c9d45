"""The partitions of sharded models: equal blocks of each bucket, over all ranks or node by node."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, partial

from hpctrain.layout.blocks import block, block_start, blocks
from hpctrain.layout.topology import Topology
from hpctrain.parallel.data.weight_partition import NodeSlices, ShardedPartition, ShardLevel, ShardPeers


@dataclass(frozen=True)
class Shards(ShardedPartition):
    """Each rank of a group owns a similar number of elements of each bucket.

    Attributes:
        size: number of ranks.
    """

    size: int

    @property
    def groups(self) -> list[int]:
        """All ranks are in group 0."""
        return [0] * self.size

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


def _shifted(cut: slice, start: int) -> slice:
    return slice(start + cut.start, start + cut.stop)
