"""The sums and gathers of activations on the tensor axis.

Hosts sum 16-bit numbers in float32. Devices send them as they are, because there the bytes bound a step.

A call of NCCL that another rank does not make would block the GPU. For a user's torch layers the hosts therefore
compare every call of the first forward and backward pass. Later they only compare the first call of each pass, with the
number of calls before it: ranks that have parted within a pass cannot begin another one.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from hpctrain.arrays.library import package_of
from hpctrain.arrays.parts import new_array
from hpctrain.assembly.lockstep import require_in_step
from hpctrain.collectives.device import operations
from hpctrain.collectives.device.transport import DeviceTransport
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.nn.tensor_axis import Start
from hpctrain.torch_support import internals

_COMPARED_PASSES = 2


class TensorExchanges:
    """The exchanges of one model. All ranks make each call; with `compare=False` their hosts never meet for it."""

    def __init__(self, group: Group, start_on_host: Start) -> None:
        self._group = group
        self._start_on_host = start_on_host
        self._pass: tuple[int, bool] | None = None
        self._num_passes = 0

    def start_sum(self, array: Any, *, compare: bool = True) -> Callable[[], Any]:
        """Start a sum over ranks, and return a function that waits for it. The result is a new array."""
        transport = self._group.transport(array)
        if transport is None or not operations.can_reduce(array, Op.SUM):
            return self._start_on_host(array)
        if compare:
            self._compare(transport, "a sum", array)
        total = new_array(array, array.shape)
        total[...] = array
        return operations.Queued(transport.all_reduce(total), total, lambda: total).run

    def stack(self, array: Any, width: int, *, compare: bool = True) -> Any | None:
        """See `TensorAxis.stack`."""
        transport = self._group.transport(array)
        if transport is None:
            return None
        stacked = new_array(array, (transport.size, *array.shape[:-1], width))
        if compare:
            self._compare(transport, "a gather", stacked)
        stacked[transport.rank, ..., : array.shape[-1]] = array
        transport.all_gather(stacked, stacked[transport.rank]).wait()
        return stacked

    def _compare(self, transport: DeviceTransport, operation: str, array: Any) -> None:
        is_torch = package_of(array) == "torch"
        is_backward = is_torch and internals.graph_task_id() != -1
        # Each forward pass and each step begins with a collective of the hosts, which changes this number.
        if self._pass != (self._group.calls.number, is_backward):
            self._num_passes += 1
        elif is_torch and self._num_passes > _COMPARED_PASSES:
            return
        values = f"{'gradients' if is_backward else 'activations'} {tuple(array.shape)} in {array.dtype}"
        require_in_step(self._group, f"{operation} of {values}, as collective {transport.num_collectives} of its GPU")
        self._pass = (self._group.calls.number, is_backward)
