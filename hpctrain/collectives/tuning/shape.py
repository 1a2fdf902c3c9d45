"""`Shape`: the properties of a group that determine the speed of its collectives."""

from __future__ import annotations

import math
from dataclasses import dataclass

from hpctrain.layout.topology import Topology


@dataclass(frozen=True)
class Shape:
    """How ranks are distributed over nodes.

    Attributes:
        num_nodes: number of nodes in the group.
        ranks_per_node: number of its ranks on the node with most of them.
        crowded: whether the job has more ranks than cores on some node.
    """

    num_nodes: int
    ranks_per_node: int
    crowded: bool

    @classmethod
    def of(cls, topology: Topology, crowded: bool) -> Shape:
        """The shape for ranks placed like this."""
        return cls(topology.num_nodes, topology.largest_node, crowded)

    def __str__(self) -> str:
        ranks = f"{self.ranks_per_node} rank{'s' if self.ranks_per_node > 1 else ''}"
        where = "one node" if self.num_nodes == 1 else f"each of {self.num_nodes} nodes"
        return f"{ranks} on {where}{', more than its cores' if self.crowded else ''}"

    def distance(self, other: Shape) -> tuple[bool, bool, float]:
        """The difference to another shape, the most important part first.

        The parts are: one node or several; more ranks than cores or not; and the octaves (factors of two) between the
        numbers of nodes and of ranks on a node.
        """
        octaves = math.log2(self.num_nodes / other.num_nodes), math.log2(self.ranks_per_node / other.ranks_per_node)
        return (
            (self.num_nodes == 1) != (other.num_nodes == 1),
            self.crowded != other.crowded,
            sum(map(abs, octaves)),
        )
