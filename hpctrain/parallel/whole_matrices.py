"""Gathers complete matrices, of which ranks update parts, for optimizers that need them, and distributes the results.

    rank 0 updates   A A . .        rank 0 gets all of A, and computes; rank 1 all of B
    rank 1 updates   . . B B   ->   each then gets back the parts that it updates

Each matrix is computed on one rank only, so results are identical, and ranks share the work. (In Liu et al. 2025, "Muon
is scalable for LLM training", section 2.3, every owner of a part computes the complete matrix.) If ranks of the tensor
axis divide a layer, they first gather its parts, and all compute the same.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from math import prod
from typing import Any

from hpctrain.arrays.library import library_of
from hpctrain.arrays.parts import among_zeros, take_part
from hpctrain.layout.parts import Parts, num_holders, whole_shape
from hpctrain.parallel.data.weight_partition import NodeSlices, ReplicatedPartition, ShardedPartition
from hpctrain.parallel.plan import Plan


@dataclass(frozen=True)
class MatrixPlace:
    """A matrix in a bucket, from element `start` on; the bucket is 1-D, with `length` elements of `itemsize` bytes."""

    shape: tuple[int, ...]
    start: int
    length: int
    itemsize: int


class WholeMatrices:
    """The matrices of one model. All ranks of the data and tensor axes call each method together."""

    def __init__(self, plan: Plan, matrices: Mapping[str, MatrixPlace], like: Any) -> None:
        """`like`: an array with the dtype and device of the arguments. All ranks."""
        group = plan.axes["data"]
        is_alone = plan.weight_sync.has_replicas or not isinstance(
            plan.partition, (ReplicatedPartition, NodeSlices, ShardedPartition)
        )
        self._group = group.alone() if is_alone else group
        self._holders, self._parts, self._like = plan.axes[plan.parts_axis], plan.parts, like
        self._owned = {name: self._owned_by_rank(plan, its) for name, its in matrices.items()}
        # If one rank updates all weights, the other ranks have nothing to compute.
        is_idle = is_alone and not any(its[0].stop for its in self._owned.values())
        self._shapes = {} if is_idle else {name: its.shape for name, its in matrices.items()}
        match plan.partition:  # together, these ranks have each matrix exactly once
            case ReplicatedPartition():
                self._teams: Sequence[int] = range(self._group.size)
            case NodeSlices():
                self._teams = self._group.topology.nodes
            case ShardedPartition():
                self._teams = plan.partition.groups
            case _:
                self._teams = [0] * self._group.size
        self._computed_by = self._share_out()

    def _owned_by_rank(self, plan: Plan, place: MatrixPlace) -> list[slice]:
        """The elements of a matrix that each rank updates."""
        partition, size = plan.partition, prod(place.shape)
        if isinstance(partition, ShardedPartition):
            cuts = partition.all_owned(place.length, place.itemsize)
        elif isinstance(partition, NodeSlices):
            on_node, topology = partition.all_owned(place.length, place.itemsize), self._group.topology
            nothing = slice(place.length, place.length)
            local = [topology.local_rank(rank) for rank in range(self._group.size)]
            cuts = [on_node[its] if its < len(on_node) else nothing for its in local]
        else:
            cuts = [partition.owned(place.length, place.itemsize)] * self._group.size
        ends = [[min(max(end - place.start, 0), size) for end in (cut.start, cut.stop)] for cut in cuts]
        return [slice(start, stop) for start, stop in ends]

    def _share_out(self) -> dict[str, int]:
        """The rank that computes each matrix, the largest first, with about equal work for each.

        The same on all ranks.
        """
        work = {}
        for name, shape in self._shapes.items():
            rows, columns = whole_shape(self._parts[name]) if name in self._parts else shape
            work[name] = rows * columns * min(rows, columns)
        loads, found = [0] * self._group.size, {}
        for name in sorted(work, key=lambda name: -work[name]):
            found[name] = rank = loads.index(min(loads))
            loads[rank] += work[name]
        return found

    def __call__(self, function: Callable[[Any], Any], own: Mapping[str, Any]) -> dict[str, Any]:
        """Apply `function` to whole matrices; returns the same parts of the results as were given here, 1-D.

        `own`: for the matrices that take part, the same on all ranks, the part that this rank updates; it may be empty.
        """
        ranks, me = range(self._group.size), self._group.rank
        names = [name for name in self._shapes if name in own]
        of_rank = [[name for name in names if self._computed_by[name] == rank] for rank in ranks]
        team = [rank for rank in ranks if self._teams[rank] == self._teams[me]]
        arrived = self._exchange(
            [[own[name] for name in of_rank[rank] if self._teams[rank] == self._teams[me]] for rank in ranks]
        )
        results: list[list[Any]] = [[] for _ in ranks]
        offsets = [0 for _ in ranks]
        for name in of_rank[me]:
            matrix = library_of(self._like).empty(self._like, prod(self._shapes[name]))
            for rank in team:
                cut = self._owned[name][rank]
                matrix[cut] = arrived[rank][offsets[rank] : offsets[rank] + cut.stop - cut.start]
                offsets[rank] += cut.stop - cut.start
            made = self._apply(function, name, matrix.reshape(self._shapes[name])).reshape(-1)
            for rank, cut in enumerate(self._owned[name]):
                results[rank].append(made[cut])
        returned, found = self._exchange(results), {name: its for name, its in own.items() if name not in self._shapes}
        for rank in ranks:
            offset = 0
            for name in of_rank[rank]:
                length = len(own[name])
                found[name] = returned[rank][offset : offset + length]
                offset += length
        return found

    def _exchange(self, arrays: Sequence[Sequence[Any]]) -> list[Any]:
        """Convert arrays for each rank, joined, to the arrays that each rank has for this one."""
        joined = []
        for its in arrays:
            joined.append(library_of(self._like).empty(self._like, sum(map(len, its))))
            offset = 0
            for array in its:
                joined[-1][offset : offset + len(array)] = array
                offset += len(array)
        return self._group.all_to_all(joined)

    def _apply(self, function: Callable[[Any], Any], name: str, matrix: Any) -> Any:
        """Apply it to a matrix that this rank has, completely or in parts."""
        parts: Parts = self._parts.get(name, ())
        if not parts:
            return function(matrix)
        if self._holders.rank % num_holders(parts):  # only the first of several identical copies is used
            matrix = matrix * 0
        return take_part(function(self._holders.all_reduce(among_zeros(matrix, parts))), parts)
