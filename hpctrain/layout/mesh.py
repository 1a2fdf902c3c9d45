"""The mesh: ranks laid out along named axes.

4 nodes of 2 ranks, data(2) x pipeline(4), data fastest:     node 0   0 1     stage 0 of both replicas
                                                             node 1   2 3     stage 1
                                                             node 2   4 5     stage 2
                                                             node 3   6 7     stage 3
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from hpctrain.errors import MeshError


@dataclass(frozen=True)
class Mesh:
    """`axes` maps an axis name to its degree; ranks are numbered with the last axis fastest (row-major).

    Raises MeshError for a degree below 1.
    """

    axes: Mapping[str, int]

    def __post_init__(self) -> None:
        if wrong := [f"{axis}({degree})" for axis, degree in self.axes.items() if degree < 1]:
            raise MeshError(f"{' x '.join(wrong)}: an axis has 1 rank or more")

    @classmethod
    def fit(cls, world_size: int, asked: Mapping[str, int], order: Sequence[str] = ()) -> Mesh:
        """The mesh with these degrees over `world_size` ranks; at most one degree may be 0: all remaining ranks.

        `order` lists the axes, fastest first: consecutive ranks are neighbours on the first one. Without it, the last
        axis of `asked` is fastest. Raises MeshError if the product of the degrees is not the number of ranks, and for
        negative ones.
        """
        fixed = cls({axis: degree or 1 for axis, degree in asked.items()}).size
        free = [axis for axis, degree in asked.items() if not degree]
        if len(free) > 1:
            raise MeshError(f"axes {', '.join(free)} are all 0: set all except one")
        if world_size % fixed or (not free and fixed != world_size):
            raise MeshError(_why_not(world_size, asked, fixed, free))
        degrees = {axis: degree or world_size // fixed for axis, degree in asked.items()}
        return cls({axis: degrees[axis] for axis in reversed(order or [*reversed(degrees)])})

    @property
    def size(self) -> int:
        """Number of ranks."""
        return math.prod(self.axes.values())

    def coordinates(self, rank: int) -> dict[str, int]:
        """The coordinate of `rank` on each axis."""
        if not 0 <= rank < self.size:
            raise ValueError(f"there is no rank {rank} on a mesh of {self.size}")
        position = {}
        for axis, degree in reversed(list(self.axes.items())):
            rank, position[axis] = divmod(rank, degree)
        return {axis: position[axis] for axis in self.axes}

    def rank(self, coordinates: Mapping[str, int]) -> int:
        """The rank with these coordinates."""
        rank = 0
        for axis, degree in self.axes.items():
            if not 0 <= coordinates[axis] < degree:
                raise ValueError(f"there is no coordinate {coordinates[axis]} on the {axis} axis, which has {degree}")
            rank = rank * degree + coordinates[axis]
        return rank

    def group(self, axis: str, rank: int) -> list[int]:
        """The ranks that differ from `rank` only on `axis`, including itself, in the order of the axis.

        For an axis that the mesh does not have, only this rank.
        """
        here = self.coordinates(rank)
        return [self.rank({**here, axis: place}) for place in range(self.axes.get(axis, 1))]

    def groups(self, axis: str) -> Iterator[range]:
        """Each `group` of an axis that the mesh has once, in the order of their first ranks."""
        stride = math.prod([*self.axes.values()][[*self.axes].index(axis) + 1 :])
        span = stride * self.axes[axis]
        for block in range(0, self.size, span):
            yield from (range(first, block + span, stride) for first in range(block, block + stride))

    def holders(self, rank: int) -> list[int]:
        """The ranks with the same weights: they differ on "data", and as neighbours on "domain"."""
        return [neighbour for replica in self.group("data", rank) for neighbour in self.group("domain", replica)]


def _why_not(world_size: int, asked: Mapping[str, int], fixed: int, free: Sequence[str]) -> str:
    """Why the degrees do not fit, with the numbers, and what to type instead."""
    product = " x ".join(f"{axis}({degree})" for axis, degree in asked.items() if degree > 1)
    options = " or ".join(f"parallel.{axis}=..." for axis, degree in asked.items() if degree > 1 or axis == "data")
    if not free:
        return f"{product} = {fixed} ranks, but the world has {world_size}: use mpirun -n {fixed}, or set {options}"
    fitting = max(world_size // fixed, 1) * fixed
    return (
        f"{product} = {fixed} ranks do not divide the world of {world_size}: use mpirun -n {fitting}, or set {options}"
    )
