"""The placement of a mesh on nodes, computed once for all steps, also for many thousands of ranks."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property, lru_cache
from math import prod

import numpy as np

from hpctrain.costs.traffic import Allocation
from hpctrain.layout.mesh import Mesh


@dataclass(frozen=True)
class MeshOnNodes:
    """Rank r is on node r // ranks_per_node.

    Attributes:
        axes: names and degrees, the last one fastest.
        ranks_per_node: on each node.
    """

    axes: tuple[tuple[str, int], ...]
    ranks_per_node: int

    @staticmethod
    def of(mesh: Mesh, ranks_per_node: int) -> MeshOnNodes:
        """Returns the same object for equal meshes."""
        return _made(tuple(mesh.axes.items()), ranks_per_node)

    def _ranks(self, *order: str) -> np.ndarray:
        """All ranks, in an array with one axis for each axis of the mesh, in this order."""
        names, degrees = zip(*self.axes, strict=True)
        return np.arange(prod(degrees)).reshape(degrees).transpose([names.index(axis) for axis in order])

    @cached_property
    def holders(self) -> np.ndarray:
        """(stages, parts, ranks): the ranks with the same part of a stage; they differ on "data" and on "domain"."""
        names = [name for name, _ in self.axes]
        alike = [axis for axis in ("data", "domain") if axis in names]
        others = [axis for axis in names if axis not in ("pipeline", *alike)]
        degrees = dict(self.axes)
        shape = degrees["pipeline"], prod(map(degrees.__getitem__, others)), prod(map(degrees.__getitem__, alike))
        return self._ranks("pipeline", *others, *alike).reshape(shape)

    @cached_property
    def sharing(self) -> tuple[int, ...]:
        """For each stage, the ranks on each node with the same part of it."""
        per_node = self.ranks_per_node
        return tuple(min(on_one_node(alike[0], per_node) for alike in self._alike(stage)) for stage in self.holders)

    @cached_property
    def allocations(self) -> Mapping[str, frozenset[Allocation]]:
        """The distribution over nodes of the groups of ranks that divide layers, images or experts."""
        return {axis: frozenset(self._allocations(axis)) for axis in ("tensor", "domain", "experts")}

    def _allocations(self, axis: str) -> list[Allocation]:
        return [self.allocation(alike[0]) for alike in self.groups(axis)]

    def allocation(self, ranks: np.ndarray) -> Allocation:
        """The distribution of these ranks over nodes."""
        return Allocation(len(ranks), on_one_node(ranks, self.ranks_per_node))

    def groups(self, axis: str) -> list[np.ndarray]:
        """The groups of ranks that differ only on an axis: an array (groups, ranks) for each way to lie on nodes."""
        names = [name for name, _ in self.axes]
        groups = self._ranks(*(name for name in names if name != axis), *([axis] if axis in names else []))
        return self._alike(groups.reshape(-1, dict(self.axes).get(axis, 1)))

    def _alike(self, groups: np.ndarray) -> list[np.ndarray]:
        """Sort groups (groups, ranks), all with the same distances between their ranks, by where nodes end in them."""
        first = groups[:, 0]
        is_cut = first // self.ranks_per_node != groups[:, -1] // self.ranks_per_node
        # Two groups are alike if no rank of one passes the end of its node when it is moved to the place of the other.
        ends = np.unique(-(groups[0] - first[0]) % self.ranks_per_node)
        kinds = np.where(is_cut, np.searchsorted(ends, first % self.ranks_per_node, side="right"), -1)
        order = np.argsort(kinds, kind="stable")
        return np.split(groups[order], np.flatnonzero(np.diff(kinds[order])) + 1)

    def groups_on_nodes(self, groups: np.ndarray) -> np.ndarray:
        """(nodes,): how many of these groups, (groups, ranks), have a rank on each node."""
        nodes = np.sort(groups // self.ranks_per_node, axis=1)
        return np.bincount(nodes[np.diff(nodes, axis=1, prepend=-1) != 0], minlength=self._num_nodes)

    @property
    def _num_nodes(self) -> int:
        return -(-self.holders.size // self.ranks_per_node)

    def ways(self, source: int, dest: int) -> Mapping[tuple[int, int], int]:
        """The pairs of nodes between which replicas send from one stage to another, and the number of replicas."""
        sources, dests, numbers = self._ways(source, dest)
        return dict(zip(zip(sources.tolist(), dests.tolist(), strict=True), numbers.tolist(), strict=True))

    def most_crossing(self, source: int, dest: int) -> int:
        """The largest of the numbers of `ways` between two different nodes; 0 if there is none."""
        sources, dests, numbers = self._ways(source, dest)
        return int(numbers[sources != dests].max(initial=0))

    def _ways(self, source: int, dest: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        sources, dests = self.holders[[source, dest]].reshape(2, -1) // self.ranks_per_node
        pairs, numbers = np.unique(sources * self._num_nodes + dests, return_counts=True)
        return pairs // self._num_nodes, pairs % self._num_nodes, numbers

    @cached_property
    def ranks_of_stages(self) -> np.ndarray:
        """(nodes, stages): number of ranks of each stage on each node. Identical nodes are listed once."""
        nodes = self.holders.reshape(len(self.holders), -1) // self.ranks_per_node
        numbers = np.zeros((nodes.max() + 1, len(nodes)))
        np.add.at(numbers, (nodes, np.arange(len(nodes))[:, None]), 1)
        return np.unique(numbers, axis=0)


def on_one_node(ranks: np.ndarray, ranks_per_node: int) -> int:
    """Number of these ranks on each node that has some; 1 if nodes have different numbers of them."""
    numbers = np.unique(ranks // ranks_per_node, return_counts=True)[1]
    return int(numbers[0]) if (numbers == numbers[0]).all() else 1


_made = lru_cache(maxsize=64)(MeshOnNodes)
