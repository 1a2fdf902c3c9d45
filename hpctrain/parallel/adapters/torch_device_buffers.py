"""`Buffers` and `Statistics` on a device: each is combined as one flat tensor, and the host never looks at it.

torch does not count changes through `.data`, and comparing values would make the host wait. So small buffers are
combined in every step. A large one, such as a mask, is combined when torch has counted a change, and in every step once
its values were seen to change. That is seen at once in the first step, and later with the delay of a `LateRead`.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import compress

import numpy as np
import torch

from hpctrain.arrays.late_read import LateRead
from hpctrain.arrays.library import library_of
from hpctrain.collectives.calls import STABLE
from hpctrain.collectives.device import operations
from hpctrain.collectives.device.transport import DeviceTransport
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.parallel.adapters.torch_buffers import Buffers, Statistics, named_buffers
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_part import plain
from hpctrain.torch_support.tracing.torch_snapshot import Stamp

_SMALL = 2**16  # elements

Kinds = dict[str, tuple[tuple[int, ...], torch.dtype, bool]]
"""By the name of a buffer its shape, its dtype, and whether it is on the CPU."""


class DeviceBuffers(Buffers):
    """For ranks that have one model."""

    def __init__(self, model: torch.nn.Module, statistics: Statistics, group: Group, num_readers: int) -> None:
        super().__init__(model, statistics, group, num_readers, must_be_alike=False)
        self._kinds: Kinds = {}  # when ranks last compared them
        self._in_every_step: list[str] = []
        self._varying: set[str] = set()  # large buffers whose values were seen to change
        self._touched: set[str] = set()  # large buffers to combine in this step
        self._comparison: tuple[list[str], LateRead] | None = None
        self._is_first = True

    @property
    def has_any(self) -> bool:
        """Also until ranks have learned that a buffer was deleted."""
        return bool(self._kinds) or super().has_any

    def has_news(self) -> bool:
        """Whether ranks must choose again which buffers they combine."""
        here = self._writable()
        watched = [name for name, tensor in here.items() if tensor.numel() > _SMALL and name not in self._varying]
        varying = self._compare([name for name in watched if name in self._stamps])
        self._varying |= varying
        self._touched |= varying
        for name in watched:
            if name not in self._stamps or not self._stamps[name].is_of(here[name]):
                self._touched.add(name)
        return bool(self._touched) or _kinds_of(here) != self._kinds

    def _compare(self, names: list[str]) -> set[str]:
        """The buffers whose values had changed in the last comparison that has arrived; starts the next one."""
        varying: set[str] = set()
        if self._comparison and (flags := self._comparison[1].poll()) is not None:
            varying, self._comparison = {*compress(self._comparison[0], flags)}, None
        stamps = {name: self._stamps[name] for name in names}
        on_gpu = {name: stamp.differs() for name, stamp in stamps.items() if stamp.sampled.is_cuda}
        varying |= {name for name, stamp in stamps.items() if name not in on_gpu and stamp.differs()}
        if on_gpu and not self._comparison:
            device = next(iter(on_gpu.values())).device
            self._comparison = [*on_gpu], LateRead(torch.stack([flag.to(device) for flag in on_gpu.values()]))
            if self._is_first:
                varying, self._comparison = varying | {*compress(on_gpu, self._comparison[1].read())}, None
        self._is_first = False
        return varying

    def combine(self, *, any_news: bool) -> None:
        """Without a wait of the host."""
        here = self._writable()
        once = self._choose(here) if any_news else []
        alike: dict[tuple[bool, bool, torch.device], list[torch.Tensor]] = {}
        for name in (*self._in_every_step, *once):
            tensor = here[name]
            kind = tensor.is_floating_point(), tensor.dtype == torch.float64, tensor.device
            alike.setdefault(kind, []).append(tensor)
        for (is_floating, _, _), tensors in alike.items():
            (self._write_mean if is_floating else self._write_first)(tensors)
        self._stamps |= {name: Stamp.of(here[name]) for name in {*once, *self._touched} if name in here}
        self._touched.clear()

    def _choose(self, here: dict[str, torch.Tensor]) -> list[str]:
        """Choose the buffers of every step; returns further ones for this step. All ranks."""
        self._kinds = _kinds_of(here)
        gathered = self._group.comm.gather_objects((self._kinds, self._varying, self._touched))
        kinds, varying, touched = zip(*gathered, strict=True)
        common = [name for name, kind in kinds[0].items() if all(other.get(name) == kind for other in kinds)]
        self._varying = set().union(*varying)
        self._in_every_step = [name for name in common if here[name].numel() <= _SMALL or name in self._varying]
        return sorted(set().union(*touched).intersection(common).difference(self._in_every_step))

    def _writable(self) -> dict[str, torch.Tensor]:
        named = named_buffers(self._own)
        return {
            name: tensor for name, tensor in named if tensor.numel() and not library_of(tensor).is_overlapping(tensor)
        }

    def _write_mean(self, tensors: Sequence[torch.Tensor]) -> None:
        own = _joined(tensors).double()
        total = own.clone() if self._group.rank < self._num_readers else torch.zeros_like(own)
        mean = _all_reduce(self._group, total, Op.SUM) / self._num_readers
        if tensors[0].dtype == torch.float64:  # their mean would round constants
            largest, negated_smallest = _all_reduce(self._group, torch.stack([own, -own]), Op.MAX)
            mean = torch.where(largest == -negated_smallest, own, mean)
        _fill(tensors, mean)

    def _write_first(self, tensors: Sequence[torch.Tensor]) -> None:
        widest_first = sorted(tensors, key=lambda tensor: -tensor.itemsize)  # so that each is aligned
        own = [tensor.detach().resolve_conj().contiguous().view(-1).view(torch.uint8) for tensor in widest_first]
        flat = torch.cat(own)
        if transport := _transport(self._group, flat):
            operations.broadcast(transport, flat, 0).run()
        else:
            self._group.broadcast(flat)
        first = torch.split(flat, [*map(len, own)])
        for tensor, values in zip(widest_first, first, strict=True):
            tensor.data.copy_(values.view(tensor.dtype).view(tensor.shape))


class DeviceStatistics(Statistics):
    """They are not part of the notes."""

    def __init__(self, model: torch.nn.Module, group: Group | None) -> None:
        """`group`: the ranks that have one model; None if this rank keeps its own statistics."""
        self._group = group
        self._has_gradients = False
        super().__init__(model)

    def note_agreement(self) -> None:
        """Keeps a copy on the device."""
        if self._group and self.buffers:
            with plain():
                self._before = _joined(self.buffers)

    def notes(self, has_gradients: bool) -> np.ndarray:
        """Empty."""
        self._has_gradients = has_gradients
        return np.empty(0)

    @torch.no_grad()
    def take(self, total: np.ndarray) -> None:
        """Makes the sum itself. All ranks."""
        if self._group and self.buffers:
            own = _joined(self.buffers)
            has_samples = (own != self._before).any() & self._has_gradients
            counted = torch.cat([own, own.new_ones(1)]).double()
            sums = _all_reduce(self._group, counted.masked_fill_(~has_samples, 0), Op.SUM)
            _fill(self.buffers, torch.where(sums[-1] > 0, sums[:-1] / sums[-1], own))
            self.note_agreement()


def _transport(group: Group, tensor: torch.Tensor) -> DeviceTransport | None:
    """The hosts have just met for the average, so they need not compare these calls, as the group's methods would."""
    return group.transport(tensor) if group.may_transport(tensor) else None


def _all_reduce(group: Group, tensor: torch.Tensor, op: Op) -> torch.Tensor:
    if transport := _transport(group, tensor):
        operations.all_reduce(transport, tensor, op).run()
    else:
        group.all_reduce(tensor, op, STABLE)
    return tensor


def _kinds_of(tensors: dict[str, torch.Tensor]) -> Kinds:
    return {name: (tuple(tensor.shape), tensor.dtype, tensor.is_cpu) for name, tensor in tensors.items()}


def _joined(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    return torch.cat([tensor.detach().reshape(-1) for tensor in tensors])


def _fill(tensors: Sequence[torch.Tensor], flat: torch.Tensor) -> None:
    """The inverse of `_joined`. Through `data`: autograd may have kept constants, and would refuse changed ones."""
    if all(tensor.dtype == tensors[0].dtype for tensor in tensors):
        flat = flat.to(tensors[0].dtype)  # then one kernel copies all
    parts = torch.split(flat, [tensor.numel() for tensor in tensors])
    shaped = [part.view(tensor.shape) for part, tensor in zip(parts, tensors, strict=True)]
    internals.foreach_copy([tensor.data for tensor in tensors], shaped)
