"""`DeviceCollectives`: the calls of a `Group` for arrays that a transport carries.

NCCL hangs or corrupts data if the calls of ranks differ. So the hosts first compare them and exchange lengths, over
MPI; none waits for its GPU. Each method returns None, on all ranks, if the array has to go through the host.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import prod
from typing import Any

import numpy as np

from hpctrain.arrays.library import dtype_name, package_of
from hpctrain.collectives.agreement import DifferentCallsError, fingerprint
from hpctrain.collectives.device import operations
from hpctrain.collectives.device.choose import DevicePaths
from hpctrain.collectives.device.operations import Queued
from hpctrain.collectives.device.transport import DeviceTransport
from hpctrain.collectives.messages import (
    check_lengths,
    check_surplus,
    exchange_lengths,
    exchange_lengths_pairwise,
    surplus,
)
from hpctrain.collectives.nodes import Nodes
from hpctrain.collectives.operands import shape_but_length
from hpctrain.comm.communicator import run
from hpctrain.comm.operation import Op


class DeviceCollectives:
    """The collectives of one group. All ranks make each call."""

    def __init__(self, nodes: Nodes, paths: DevicePaths) -> None:
        self._nodes = nodes
        self._paths = paths

    def all_reduce(self, array: Any, op: Op, *, compare: bool = True) -> Queued[Any] | None:
        """In place."""
        transport = self._for_reduction("all_reduce", array, op, compare=compare)
        return operations.all_reduce(transport, array, op) if transport else None

    def reduce_scatter(self, array: Any, op: Op) -> Queued[Any] | None:
        """See `Group`."""
        transport = self._for_reduction("reduce_scatter", array, op)
        return operations.reduce_scatter(transport, array, op) if transport else None

    def all_gather(self, array: Any) -> Queued[Any] | None:
        """See `Group`."""
        if not (transport := self._agreed("all_gather", array)):
            return None
        length, kind = (array.shape or (1,))[0], f"{array.dtype} {shape_but_length(array)}"
        return operations.all_gather(transport, array, run(exchange_lengths(self._nodes.comm, length, kind)))

    def all_to_all(
        self, arrays: Sequence[Any], lengths: Sequence[int], add_up: Callable[[np.ndarray, Op], object]
    ) -> Queued[list[Any]] | None:
        """`add_up` is the all-reduce of the hosts."""
        if not (transport := self._agreed("all_to_all", arrays[0], len(lengths))):
            return None
        comm = self._nodes.comm
        check_lengths(comm.rank, arrays, lengths)
        if len(lengths):
            add_up(total := surplus(comm.rank, arrays, lengths), Op.SUM)
            check_surplus(total)
        else:
            lengths = run(exchange_lengths_pairwise(comm, arrays))
        return operations.all_to_all(transport, arrays, lengths)

    def broadcast(self, array: Any, root: int) -> Queued[Any] | None:
        """In place."""
        transport = self._agreed("broadcast", array, prod(array.shape), root)
        return operations.broadcast(transport, array, root) if transport else None

    def _for_reduction(self, name: str, array: Any, op: Op, *, compare: bool = True) -> DeviceTransport | None:
        if not self._paths.may_transport(array) or not operations.can_reduce(array, op):
            return None
        op.check(operations.summed_dtype(array))
        return self._agreed(name, array, prod(array.shape), op.index) if compare else self._paths.transport(array)

    def _agreed(self, name: str, array: Any, *numbers: int) -> DeviceTransport | None:
        """The transport, once all ranks have come with the same call, dtype and numbers."""
        if not self._paths.may_transport(array):
            return None
        call = f"{name} of {dtype_name(array.dtype)} with {package_of(array)}"
        try:
            self._nodes.group_barrier(fingerprint(call, *numbers))
        except DifferentCallsError as error:
            raise DifferentCallsError(
                f"{error}. This rank has called {call}, of shape {tuple(array.shape)} on {array.device}; arrays that "
                'are on a GPU on only some ranks need device_path="staged"'
            ) from None
        return self._paths.transport(array)
