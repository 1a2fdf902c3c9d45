"""Topology: which ranks share a node, and which share a NUMA domain."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property


@dataclass(frozen=True)
class Topology:
    """The node and NUMA domain of every rank.

    Attributes:
        nodes: `nodes[rank]` is the number of its node; nodes are numbered by their lowest rank.
        domains: `domains[rank]` is the number of its NUMA domain on that node, or None for a rank that may run in
            several. Empty if unknown.
    """

    nodes: tuple[int, ...]
    domains: tuple[int | None, ...] = ()

    @classmethod
    def of_lowest_ranks(cls, lowest: Sequence[int], domains: Sequence[int | None] = ()) -> Topology:
        """Given the lowest rank on the node of each rank."""
        order = {rank: node for node, rank in enumerate(sorted(set(lowest)))}
        return cls(tuple(map(order.__getitem__, lowest)), tuple(domains))

    @cached_property  # barriers ask for it
    def num_nodes(self) -> int:
        """Number of nodes."""
        return len(set(self.nodes))

    @cached_property
    def smallest_node(self) -> int:
        """Number of ranks on the node with the fewest."""
        return min(map(len, self._ranks.values()))

    @property
    def largest_node(self) -> int:
        """Number of ranks on the node with the most."""
        return max(map(len, self._ranks.values()))

    @cached_property  # callers ask for every rank
    def _ranks(self) -> dict[int, list[int]]:
        ranks: dict[int, list[int]] = {}
        for rank, node in enumerate(self.nodes):
            ranks.setdefault(node, []).append(rank)
        return ranks

    def ranks_on(self, node: int) -> list[int]:
        """The ranks of a node, in order."""
        return [*self._ranks.get(node, ())]

    def local_rank(self, rank: int) -> int:
        """The position of `rank` among the ranks of its node, from 0."""
        return self.ranks_on(self.nodes[rank]).index(rank)

    def local_size(self, rank: int) -> int:
        """Number of ranks on the node of `rank`."""
        return len(self._ranks[self.nodes[rank]])

    def domains_on(self, node: int) -> list[list[int]]:
        """The local ranks of each NUMA domain of a node, in order, domains by their lowest rank.

        All of them together if one belongs to no single domain.
        """
        found = [self.domains[rank] for rank in self.ranks_on(node)] if self.domains else [None]
        if None in found:
            return [list(range(self.nodes.count(node)))]
        members: dict[int | None, list[int]] = {}
        for local_rank, domain in enumerate(found):
            members.setdefault(domain, []).append(local_rank)
        return list(members.values())
