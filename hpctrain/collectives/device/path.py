"""`DevicePath`, an all-reduce of GPU arrays over MPI, and the test whether all ranks can use a path."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn, Protocol, TypeVar, cast

from hpctrain.arrays.gpu import GpuArrays
from hpctrain.comm.communicator import Buffer, Communicator
from hpctrain.comm.operation import Op
from hpctrain.errors import EnvironmentProblem

T = TypeVar("T")

HostAllReduce = Callable[[Buffer, Op], None]
"""Combine a contiguous host buffer over all ranks, in place."""

Prove = Callable[[int], None]
"""Returns if a test shows that MPI reads and writes memory of that GPU on this rank; otherwise raises an error."""


class DevicePath(Protocol):
    """A path for arrays in GPU memory, opened by all ranks of the group."""

    @property
    def description(self) -> str:
        """A short description for the user."""

    @property
    def device(self) -> int | None:
        """The number of the only GPU whose arrays this path supports; None if it supports all."""

    def all_reduce(self, arrays: GpuArrays, flat: Any, op: Op, host_all_reduce: HostAllReduce) -> None:
        """Combine the flat array (see `arrays.gpu`) of all ranks, in place, on the current GPU. All ranks.

        It runs after all work queued earlier on the current stream, and before all work queued later.
        """

    def close(self) -> None:
        """Release its resources. All ranks."""


def agreed(comm: Communicator, path: str, attempt: Callable[[], T]) -> T:
    """The result of `attempt` on this rank, if it succeeds on every rank. All ranks.

    If it fails on any rank, all raise EnvironmentProblem with the reason of the first.
    """
    result, obstacle = None, ""
    try:
        result = attempt()
    except Exception as error:  # the other ranks must know of any error, because all must use the same path
        obstacle = str(error) or type(error).__name__
    for rank, found in enumerate(comm.gather_objects(obstacle)):
        if found:
            raise EnvironmentProblem(f'the path "{path}" for arrays on GPUs cannot be used: on rank {rank}, {found}')
    return cast(T, result)


def unproved(device: int) -> NoReturn:
    """A `Prove` for groups without a test."""
    raise EnvironmentProblem(f"MPI has not been tested with the memory of GPU {device}")
