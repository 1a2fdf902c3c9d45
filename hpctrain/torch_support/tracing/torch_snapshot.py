"""Copies of what a torch module keeps besides its parameters, such as running means, to restore it later."""

from __future__ import annotations

from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from operator import attrgetter
from typing import NamedTuple

import torch

from hpctrain.arrays.library import library_of
from hpctrain.arrays.memory_order import axes_in_memory
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_layer_kinds import NormBase
from hpctrain.torch_support.tracing.torch_kept_tensors import containers_in, variables_of

_BUFFERS = attrgetter("_buffers")
_SAMPLED = 256  # elements compared to detect a change through `.data`, which torch does not count


class Stamp(NamedTuple):
    """Detects a change of a tensor."""

    tensor: torch.Tensor  # assigning to a buffer replaces it
    version: int
    address: int
    sampled: torch.Tensor  # a view of a few elements; empty unless the tensor is dense
    values: torch.Tensor

    @classmethod
    def of(cls, tensor: torch.Tensor) -> Stamp:
        """The stamp of a tensor in its current state."""
        stored = tensor.detach()  # on the device "meta" if another stage has its values
        if not (stored.is_contiguous() or stored.is_sparse):
            stored = stored.permute(axes_in_memory(stored))
        can_look = not stored.is_meta and stored.is_contiguous()
        sampled = stored.view(-1)[:: max(1, tensor.numel() // _SAMPLED)] if can_look else torch.empty(0, device="cpu")
        return cls(tensor, tensor._version, tensor.data_ptr(), sampled, sampled.clone())

    def fits(self, tensor: torch.Tensor | None) -> bool:
        """Whether `tensor` is the same, unchanged. On a GPU the host waits."""
        return self.is_of(tensor) and torch.equal(self.sampled, self.values)

    def is_of(self, tensor: torch.Tensor | None) -> bool:
        """Whether `tensor` is the same, and torch has counted no change."""
        return tensor is self.tensor and tensor._version == self.version and tensor.data_ptr() == self.address

    def differs(self) -> torch.Tensor:
        """Whether the sampled values have changed: a bool on their device."""
        return (self.sampled != self.values).any()


class _Copy(NamedTuple):
    """The copy of a buffer.

    `stamp` is None in normalisation layers: torch changes their running statistics in every pass without counting it as
    a change. And on a GPU, where a copy takes less time than the wait for a comparison.
    """

    tensor: torch.Tensor
    values: torch.Tensor
    stamp: Stamp | None

    def fits(self, tensor: torch.Tensor | None) -> bool:
        """Whether the buffer, which is now `tensor`, is certainly unchanged."""
        return self.stamp is not None and self.stamp.fits(tensor)


class BufferSnapshot:
    """All buffers of a module before a step, to restore them if the step is discarded."""

    def __init__(self, model: torch.nn.Module) -> None:
        self._modules = [*model.modules()]
        self._copies: list[dict[str, _Copy | None]] = [{} for _ in self._modules]

    def take(self) -> None:
        """Copy the buffers that may have changed since the last time."""
        if any(map(_BUFFERS, self._modules)):  # a module may register its first buffer in any pass
            self._copy_changed()

    @torch.no_grad()
    def _copy_changed(self) -> None:
        reused: defaultdict[object, list[_Copy]] = defaultdict(list)  # by dtype and GPU: one kernel copies each list
        for module, copies in zip(self._modules, self._copies, strict=True):
            for name, tensor in module._buffers.items():
                before = copies.get(name)
                if tensor is None:
                    copies[name] = None
                elif tensor.is_cuda and not tensor.is_sparse and not library_of(tensor).is_overlapping(tensor):
                    if before and before.tensor is tensor and _kind(before.values) == _kind(tensor):
                        reused[tensor.dtype, tensor.device].append(before)
                    else:
                        copies[name] = _Copy(tensor, tensor.clone(), None)
                elif before is None or not before.fits(tensor):
                    stamp = None if isinstance(module, NormBase) else Stamp.of(tensor)
                    copies[name] = _Copy(tensor, tensor.clone(), stamp)
        for alike in reused.values():
            internals.foreach_copy([copy.values for copy in alike], [copy.tensor for copy in alike])

    @torch.no_grad()
    def put_back(self) -> None:
        """Also restores buffers that the module has replaced by other tensors."""
        for module, copies in zip(self._modules, self._copies, strict=True):
            for name, before in copies.items():
                if before is None:
                    module._buffers[name] = None
                elif not before.fits(module._buffers[name]):
                    module._buffers[name] = before.tensor
                    # Autograd may have kept running statistics, and would count the same values as a change.
                    (before.tensor if before.stamp else before.tensor.data).copy_(before.values)


def _kind(tensor: torch.Tensor) -> object:
    return tensor.shape, tensor.dtype, tensor.device


@contextmanager
def unchanged(module: torch.nn.Module) -> Iterator[Callable[[], None]]:
    """Context for trial passes, after which a module has the attributes, modes and buffers of before.

    It gives a function that restores them earlier.
    """
    kinds = (
        dict,
        OrderedDict,
        defaultdict,
        list,
        deque,
    )  # for activations; others may not allow changes
    attributes = [vars(its) for its in module.modules()]
    places = [(its, its.copy()) for own in attributes for its in (own, *own.values()) if type(its) in kinds]
    kept = (value for layer in module.modules() for _, value in variables_of(layer))
    places += [(holder, holder.copy()) for value in kept for holder in containers_in(value) if type(holder) in kinds]
    buffers = BufferSnapshot(module)
    buffers.take()

    def restore() -> None:
        for now, before in places:
            now.clear()
            (now.update if isinstance(now, dict) else now.extend)(before)
        buffers.put_back()

    try:
        yield restore
    finally:
        restore()
