"""Common parts of all collectives on tensors: handles to wait for, and gradients of results."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch

from hpctrain.arrays.library import dtype_name
from hpctrain.arrays.torch_arrays import TorchArrays
from hpctrain.compat.horovod.negotiation import Announcement, HorovodInternalError, Operation
from hpctrain.compat.horovod.process_sets import ProcessSet
from hpctrain.compat.horovod.torch_stream import Collective

Tensors = Sequence[torch.Tensor]

_ARRAYS = TorchArrays()


class Handle:
    """A collective in progress, for `poll` and `synchronize`; calling the handle synchronizes too."""

    def __init__(self, process_set: ProcessSet, operation: Operation, result: Callable[[Any], Any]) -> None:
        """Submits `operation`; `result` converts the value of its steps for the caller."""
        self._negotiation = process_set.membership.negotiation
        self._operation = operation
        self._make_result = result
        self._result: Any = None
        self._is_done = False
        self._negotiation.submit(operation)

    def then(self, change: Callable[[Any], Any]) -> Handle:
        """This handle, with `change` applied to its result."""
        make = self._make_result
        self._make_result = lambda value: change(make(value))
        return self

    def poll(self) -> bool:
        """Whether it is complete."""
        return self._negotiation.has_ended(self._operation)

    def __call__(self) -> Any:
        """Wait for it; returns the result, or raises HorovodInternalError. Further calls return the same."""
        if not self._is_done:
            try:
                self._result = self._make_result(self._negotiation.wait(self._operation))
            except HorovodInternalError:
                raise
            except Exception as failure:
                raise HorovodInternalError(f"{self._operation.said.kind}: {failure}") from failure
            self._is_done = True
        return self._result


def device_of(tensors: Tensors, process_set: ProcessSet) -> torch.device | None:
    """The device on which the collectives of these tensors run; None if they are sent as arrays in host memory."""
    group = process_set.membership.group
    return next((tensor.device for tensor in tensors if tensor.is_cuda or group.may_transport(tensor)), None)


def device_handle(
    process_set: ProcessSet, said: Announcement, tensors: Tensors, collective: Collective, *, in_place: bool = False
) -> Handle:
    """Submit a collective for each of `tensors`, which have a `device_of`; the result is a tuple of tensors."""
    for tensor in tensors:
        _check_sendable(tensor)
    device = device_of(tensors, process_set)
    assert device is not None
    call = process_set.membership.negotiation.stream(device.type, device).call(tensors, collective)

    def result(_: None) -> Tensors:
        pairs = list(zip(call.wait(), tensors, strict=True))
        if not in_place:
            # `data` is no view, which autograd would forbid to change in place.
            return tuple(done.data.to(tensor.device) for done, tensor in pairs)
        for done, tensor in pairs:
            _ARRAYS.write_back(done, tensor)
        return tuple(tensors)

    return Handle(process_set, Operation(said._replace(device=device.type), call=call), result)


def poll(handle: Handle) -> bool:
    """Return whether an asynchronous operation is complete, so that `synchronize` would return at once.

    Args:
        handle: what an asynchronous function, such as `allreduce_async`, has returned.
    """
    return handle.poll()


def synchronize(handle: Handle) -> Any:
    """Wait until an asynchronous operation is complete.

    Args:
        handle: what an asynchronous function, such as `allreduce_async`, has returned.

    Returns:
        The result of the operation.

    Raises HorovodInternalError on all ranks if their calls do not match.
    """
    return handle()


def refuse(process_set: ProcessSet, kind: str, name: str, problem: str) -> ValueError:
    """The error for a problem that only this rank has. The others, which submit the same name, get it as well."""
    process_set.membership.negotiation.submit(Operation(Announcement(name, kind, problem=problem)))
    return ValueError(f"{kind}: {problem}")


def describe(tensor: torch.Tensor, any_length: bool = False) -> str:
    """The properties of a tensor that must be the same on all ranks, without the length of its first axis if that may
    differ.
    """
    shape = [str(length) for length in tensor.shape]
    if any_length and shape:
        shape[0] = "any"
    return f"{dtype_name(tensor.dtype)} ({', '.join(shape)}) on {tensor.device.type}"


def host_array(tensor: torch.Tensor) -> np.ndarray:
    """A contiguous NumPy array on the memory of the tensor if possible, else a copy; float32 for half precision."""
    _check_sendable(tensor)
    view = _ARRAYS.view(tensor)
    return _ARRAYS.to_host(tensor) if view is None else view


def write_back(array: np.ndarray, tensor: torch.Tensor) -> torch.Tensor:
    """The tensor, which has what `host_array` returned for it."""
    if _ARRAYS.view(tensor) is None:
        _ARRAYS.from_host(array, tensor)
    return tensor


def new_tensor(array: np.ndarray, like: torch.Tensor) -> torch.Tensor:
    """A tensor of these numbers, of the dtype and on the device of `like`."""
    return torch.from_numpy(array).to(like.device, like.dtype)


def with_gradient(compute: Callable[..., Any], gradient: Callable[..., Tensors], *tensors: torch.Tensor) -> Any:
    """`compute(*tensors)`, with `gradient` as the function that maps gradients of the results to those of the
    tensors.
    """
    return _Differentiable.apply(compute, gradient, *tensors)  # type: ignore[no-untyped-call,unused-ignore]


def _check_sendable(tensor: torch.Tensor) -> None:
    if problem := _ARRAYS.obstacle(tensor):
        raise ValueError(f"the tensor {problem}")


class _Differentiable(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, compute: Callable[..., Any], gradient: Callable[..., Tensors], *tensors: torch.Tensor) -> Any:
        ctx.gradient = gradient
        return compute(*tensors)

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> Any:
        return None, None, *ctx.gradient(*gradients)
