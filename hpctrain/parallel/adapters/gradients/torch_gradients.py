"""Gradients of a torch module: in permanent gradient buffers, in which passes add them up; and missing ones."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import compress
from typing import Any, Protocol

import torch

from hpctrain.base.composing import idle
from hpctrain.base.notes import warn_caller, warning
from hpctrain.comm.rank_ranges import named
from hpctrain.errors import ModelError
from hpctrain.parallel.adapters.gradients.torch_sparse import densified
from hpctrain.parallel.adapters.torch_movable_views import in_own_storage
from hpctrain.parallel.adapters.torch_parameters import ParameterPlace
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_lost_hooks import guard_prehooks

_MOST_NAMES = 8  # maximum number of names in one warning


class Gradients(Protocol):
    """The gradients of the trained parameters, in the order of the module.

    Attributes:
        moves_in_batches: whether gradients may stay `p.grad` until `move` takes several at once.
    """

    moves_in_batches: bool

    def watch(self, nodes: Sequence[Any]) -> Sequence[Any]:
        """Register hooks, if needed, that run before autograd adds to `p.grad`. Returns their handles."""

    def move(self, places: Sequence[ParameterPlace]) -> None:
        """Called when the gradients of these parameters are complete."""

    def close(self, bucket: int) -> None:
        """Called when this pass computes no more gradients for a bucket."""

    def are_old(self) -> bool:
        """Whether this rank still has the means of the last average, and has computed nothing since."""

    def collect(self) -> list[bool]:
        """Whether each parameter has a gradient on this rank; the gradient buffers of the others contain 0."""

    def take_changes(self) -> None:
        """Copy changes of gradients by the user since `hand_back` to the gradient buffers."""

    def hand_back(self, marks: Sequence[bool]) -> None:
        """Set gradients to the means, given which parameters have a gradient on any rank."""

    def have(self, parameters: Iterable[torch.Tensor]) -> list[bool]:
        """For each of these parameters, whether the next step updates it."""

    def num_changes(self) -> int:
        """Number of operations that have changed gradients in place."""

    def forget(self) -> None:
        """Remove all gradients."""


class _GradientSlot:
    """The place of one parameter in a gradient buffer.

    A loop may keep the gradients of earlier passes, `[p.grad for p in model.parameters()]`, after zero_grad(). If it
    still has them when the buffer is needed again, they get other memory.

    Attributes:
        elements: 1-D.
        view: of these elements, which becomes `p.grad`.
        storage, address, strides, dtype: of the view, unless the loop has changed it.
        num_own_uses: see `_num_uses`, while nothing else has the view.
    """

    def __init__(self, place: ParameterPlace, gradient_buffer: torch.Tensor) -> None:
        self._place = place
        self.parameter = place.parameter
        self.elements = gradient_buffer[place.start : place.stop]
        self.view = self._new_view()
        self.storage = self.view.untyped_storage()
        self.address = self.elements.data_ptr()
        self.strides = self.view.stride()
        self.dtype = gradient_buffer.dtype
        (self.num_own_uses,) = _num_uses([self])
        self._num_own_tensors = internals.storage_use_count(self.storage._cdata)

    def _new_view(self) -> torch.Tensor:
        return in_own_storage(self._place.shaped(self.elements))

    def renew(self) -> None:
        """Leave the view to the loop, with its values in other memory, and make a new one."""
        is_own = self.view.data_ptr() == self.address and self.view.stride() == self.strides
        if self.storage.data_ptr() != self.address:  # torch has moved it to shared memory, for another process
            self.view = self._new_view()
            self.storage = self.view.untyped_storage()
            return
        copy = self._new_view().clone()
        if internals.has("swap_data_ptr"):
            internals.swap_data_ptr(self.storage, copy.untyped_storage())
        else:  # before torch 2.12, tensors made of it, such as p.grad.detach(), keep this memory
            is_shared = internals.storage_use_count(self.storage._cdata) > self._num_own_tensors
            if is_shared and not self._is_in_place(self.parameter.grad):
                warn_caller(
                    warning(
                        "gradient-overwritten",
                        "the loop still has a tensor made of a gradient of an earlier backward(), such as "
                        "p.grad.detach(): it now gets the numbers of the next one. Keep p.grad itself or "
                        "p.grad.clone(), or use torch 2.12 or newer",
                    ),
                    stacklevel=2,
                )
            if is_own:
                self.view.data = copy
            copy = self._new_view()
        self.view = copy
        self.storage = copy.untyped_storage()

    def _is_in_place(self, gradient: torch.Tensor | None) -> bool:
        """Whether it has the memory which it is about to be copied to; for example `p.grad.T`."""
        if gradient is None or gradient.is_sparse:
            return False
        return gradient.untyped_storage().data_ptr() == self.storage.data_ptr()

    def values_of(self, gradient: torch.Tensor) -> torch.Tensor:
        """A dense tensor without a graph that can be copied to the view. Raises ModelError for another dtype."""
        if self.parameter.dtype != self.dtype:
            raise ModelError(
                f"weights were {self.dtype} when distribute() was called, and are {self.parameter.dtype} now: call "
                "model.half(), .double() or .to(dtype) before distribute(), or use its argument precision"
            )
        dense = densified(gradient.detach())
        if self._is_in_place(dense):
            return dense.clone()  # before torch 2.12, for example `p.grad.T`: read everything before writing
        return dense


def _num_uses(slots: Sequence[_GradientSlot]) -> list[float]:
    """Count the references to each view, and the tensors with its memory; NaN if this torch cannot."""
    # In older versions of torch, Python's count misses a view that is the `grad` of another parameter.
    in_python, in_torch, of_storage = internals.reference_count, internals.tensor_use_count, internals.storage_use_count
    return [in_python(slot.view) + in_torch(slot.view) + of_storage(slot.storage._cdata) for slot in slots]


def _are_stored(slots: Sequence[_GradientSlot]) -> list[bool]:
    """Whether each `p.grad` is its view. The user may have set another tensor, or its `data`."""
    return [
        slot.parameter.grad is slot.view and slot.view.data_ptr() == slot.address and slot.view.stride() == slot.strides
        for slot in slots
    ]


def _vacate(slots: Sequence[_GradientSlot]) -> list[_GradientSlot]:
    """Prepare their elements for other values. Returns those that the loop was still using."""
    in_use = [
        slot
        for slot, num_uses in zip(slots, _num_uses(slots), strict=True)
        if num_uses != slot.num_own_uses or slot.view.data_ptr() != slot.address or slot.view.stride() != slot.strides
    ]
    for slot in in_use:
        slot.renew()
    return in_use


def _store(slots: Sequence[_GradientSlot]) -> None:
    """Copy each `p.grad` that is not None into the gradient buffer, by one kernel, and replace it by its view."""
    pairs = zip(slots, _are_stored(slots), strict=True)
    slots = [slot for slot, is_stored in pairs if not is_stored and slot.parameter.grad is not None]
    if not slots:
        return
    renewed = set(_vacate(slots))
    sources = []
    for slot in slots:
        gradient: Any = slot.parameter.grad
        if gradient.requires_grad or gradient.is_sparse or slot.parameter.dtype is not slot.dtype or slot in renewed:
            gradient = slot.values_of(gradient)
        sources.append(gradient)
    internals.foreach_copy([slot.view for slot in slots], sources)
    for slot in slots:
        slot.parameter.grad = slot.view


class GradientsInBuffers:
    """Implements `Gradients`: each `p.grad` is a view of a gradient buffer, in which several passes are summed."""

    moves_in_batches = True

    def __init__(self, places: Sequence[ParameterPlace], gradient_buffers: Sequence[torch.Tensor]) -> None:
        """`gradient_buffers`: for each bucket, 1-D, with length and dtype of its weights."""
        self._slots = [_GradientSlot(place, gradient_buffers[place.bucket]) for place in places]
        self._slot_of = {id(slot.parameter): slot for slot in self._slots}  # hashing a tensor is a call of Python
        self._are_means = False  # whether they were averaged, and no pass came since

    def watch(self, nodes: Sequence[Any]) -> Sequence[Any]:
        """Needs no hooks."""
        return []

    def move(self, places: Sequence[ParameterPlace]) -> None:
        """Copies them into the gradient buffers."""
        self._are_means = False
        _store([self._slot_of[id(place.parameter)] for place in places])

    @idle
    def close(self, bucket: int) -> None:
        """Does nothing: the next pass adds to the gradients."""

    def are_old(self) -> bool:
        """Also if the loop has changed them, but not to 0."""
        if not self._are_means:
            return False
        return any(bool(slot.view.any()) for slot in compress(self._slots, _are_stored(self._slots)))

    def collect(self) -> list[bool]:
        """Includes gradients that were set without a backward pass, or changed since."""
        marks = _are_stored(self._slots)
        if all(marks):
            return marks
        _store(self._slots)
        marks = [slot.parameter.grad is not None for slot in self._slots]
        missing = [slot for slot, mark in zip(self._slots, marks, strict=True) if not mark]
        _vacate(missing)
        for slot in missing:
            slot.elements.zero_()
        return marks

    def take_changes(self) -> None:
        """Does the same as before an average."""
        GradientsInBuffers.collect(self)

    def hand_back(self, marks: Sequence[bool]) -> None:
        """Sets `p.grad` to views of the means."""
        for slot, mark in zip(self._slots, marks, strict=True):
            slot.parameter.grad = slot.view if mark else None
        self._are_means = True

    def have(self, parameters: Iterable[torch.Tensor]) -> list[bool]:
        """The training loop may have set some to None."""
        return [parameter.grad is not None for parameter in parameters]

    def num_changes(self) -> int:
        """Through `p.grad`, or through the pieces that an optimizer gets."""
        return sum([slot.view._version + slot.elements._version for slot in self._slots])

    def forget(self) -> None:
        """Same as zero_grad()."""
        for slot in self._slots:
            slot.parameter.grad = None


class GradientsAddedToMeans(GradientsInBuffers):
    """Implements `Gradients` if each pass may be averaged: 16-bit means are summed in float32.

    `p.grad` is their sum, rounded. Autograd would add the gradients of a further pass to it, so these are kept separate
    until they are averaged too.
    """

    def __init__(self, places: Sequence[ParameterPlace], gradient_buffers: Sequence[torch.Tensor]) -> None:
        super().__init__(places, gradient_buffers)
        self._means: dict[_GradientSlot, torch.Tensor] = {}  # for each parameter: 1-D, float32
        self._are_shown = False  # whether `p.grad` are the means

    def watch(self, nodes: Sequence[Any]) -> Sequence[Any]:
        """Autograd must not add to the means."""
        set_aside = weakref.WeakMethod(self._set_aside)  # autograd never releases its hooks

        def before(_: Any) -> None:
            if (call := set_aside()) is not None:
                call()

        return [node.register_prehook(before) for node in nodes] + guard_prehooks(nodes, "16-bit precision")

    def _set_aside(self) -> None:
        """In the first call after an average: store the means, with changes by the user, and set `p.grad` to 0."""
        if not self._are_shown:
            return
        self._are_shown = False
        before, self._means = self._means, {}
        narrow = [slot for slot in self._slots if slot.dtype.itemsize == 2 and slot.parameter.grad is not None]
        _store(narrow)
        for slot in narrow:
            elements = slot.elements
            self._means[slot] = _changed_as(elements, before[slot]) if slot in before else elements.float()
            elements.zero_()

    def collect(self) -> list[bool]:
        """Only includes the gradients of this rank since the last average."""
        self._set_aside()
        return super().collect()

    @torch.no_grad()
    def hand_back(self, marks: Sequence[bool]) -> None:
        """Adds the new means to the previous ones."""
        for slot, mean in self._means.items():
            slot.elements.copy_(mean.add_(slot.elements))
        super().hand_back(marks)
        self._are_shown = True

    def forget(self) -> None:
        """Also removes the means."""
        self._means.clear()
        self._are_shown = False
        super().forget()


def _changed_as(rounded: torch.Tensor, exact: torch.Tensor) -> torch.Tensor:
    """The float32 numbers `exact`, multiplied as the user has multiplied their 16-bit copy to get `rounded`.

    So clipping loses no digits, and numbers that were not changed stay the same. Where the copy was 0 or not finite:
    `rounded`.
    """
    copy = exact.to(rounded.dtype)
    if copy.is_cpu and torch.equal(copy, rounded):
        return exact
    is_same, copy = (copy == rounded).all(), copy.float()
    changed = torch.where((copy != 0) & copy.isfinite(), exact * (rounded.float() / copy), rounded.float())
    return torch.where(is_same, exact, changed)


class GradientsOfPasses(GradientsAddedToMeans):
    """Implements `Gradients` for several passes per average: 16-bit gradients are summed in float32, and rounded once.

    Until then `p.grad` is 0 after each pass, and the next pass adds to it.
    """

    moves_in_batches = False  # autograd would add the parts of a reentrant checkpoint in 16 bits

    def __init__(self, places: Sequence[ParameterPlace], gradient_buffers: Sequence[torch.Tensor]) -> None:
        super().__init__(places, gradient_buffers)
        self._sums: dict[_GradientSlot, torch.Tensor] = {}  # 1-D, by parameter

    def move(self, places: Sequence[ParameterPlace]) -> None:
        """Adds them to the sums. If `p.grad` is another tensor, `zero_grad()` was called since the last pass."""
        self._are_means = False
        slots = [self._slot_of[id(place.parameter)] for place in places]
        were_stored = _are_stored(slots)
        _store(slots)
        for slot, was_stored in zip(slots, were_stored, strict=True):
            if slot.parameter.grad is None or slot.dtype.itemsize > 2:
                continue
            if was_stored and slot in self._sums:
                self._sums[slot] += slot.elements
            else:
                self._sums[slot] = slot.elements.float()
            slot.elements.zero_()

    def round_sums(self, parameters: Iterable[torch.Tensor]) -> None:
        """Move the sums of these parameters to the gradient buffers."""
        slots = [self._slot_of[id(parameter)] for parameter in parameters]
        for slot, is_stored in zip(slots, _are_stored(slots), strict=True):
            if (total := self._sums.pop(slot, None)) is not None and is_stored:
                slot.elements.copy_(total.add_(slot.elements))

    def collect(self) -> list[bool]:
        """Rounds the sums."""
        self.round_sums([slot.parameter for slot in self._sums])
        return super().collect()

    def forget(self) -> None:
        """Also removes gradients of a pass that raised an exception."""
        self._sums.clear()
        super().forget()


class MissingGradients:
    """Warns of parameters without a gradient on ranks that have others, once for each."""

    def __init__(
        self,
        parameters: Sequence[tuple[str, torch.Tensor]],
        gather: Callable[[list[str] | None], Mapping[int, list[str] | None]],
        rank: int,
        warn: Callable[[str], None],
    ) -> None:
        """`parameters`: with their names; `gather`: see `GradientSync`; `warn` is called on rank 0 only."""
        self._parameters = parameters
        self._gather = gather
        self._rank = rank
        self._warn = warn
        self._reported: set[int] = set()

    def report(self, lacking: Sequence[int], marks: Sequence[bool]) -> None:
        """`lacking`: numbers of the parameters without a gradient on some rank; `marks`: whether this rank has each.

        All ranks, before gradients become means.
        """
        if self._reported.issuperset(lacking):
            return
        new = sorted({*lacking} - self._reported)
        self._reported.update(new)
        new = [index for index in new if self._parameters[index][1].requires_grad]
        here = [self._parameters[index][0] for index in new if not marks[index]] if any(marks) else None
        missing = self._gather(here)
        if self._rank == 0:
            for text in _warnings([self._parameters[index][0] for index in new], missing):
                self._warn(text)


def _warnings(names: Sequence[str], missing: Mapping[int, Sequence[str] | None]) -> Iterator[str]:
    """Warnings for the parameters `names`, which have no gradient on some ranks.

    `missing` contains the names that are missing on each rank; None for a rank that has no gradients at all, because it
    had nothing to compute.
    """
    active = {rank: set(absent) for rank, absent in missing.items() if absent is not None}
    alike: dict[tuple[int, ...], list[str]] = {}
    for name in names:
        alike.setdefault(tuple(rank for rank, absent in active.items() if name in absent), []).append(name)
    for ranks, group in alike.items():
        listed = ", ".join(group[:_MOST_NAMES]) + (f" and {len(group) - _MOST_NAMES} more" * (len(group) > _MOST_NAMES))
        if len(ranks) == len(active):
            yield f"no gradient of {listed} on any rank, so no update: does the loss depend on it?"
        else:
            yield f"no gradient of {listed} on {named(ranks)}, but other ranks have one: it counts as 0 in the mean"
