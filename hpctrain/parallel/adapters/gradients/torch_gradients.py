"""Gradients of a torch module: in permanent gradient buffers, in which passes add them up; and missing ones."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Protocol

import torch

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
    """The gradients of the trained parameters, in the order of the module."""

    def watch(self, nodes: Sequence[Any]) -> Sequence[Any]:
        """Register hooks, if needed, that run before autograd adds to `p.grad`. Returns their handles."""

    def move(self, place: ParameterPlace) -> None:
        """Called when the gradient of a parameter is complete."""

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

    def has(self, parameter: torch.Tensor) -> bool:
        """Whether the next step updates this parameter."""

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
    """

    def __init__(self, place: ParameterPlace, gradient_buffer: torch.Tensor) -> None:
        self._place = place
        self.parameter = place.parameter
        self.elements = gradient_buffer[place.start : place.stop]
        self.view = self._new_view()
        self._storage = self.view.untyped_storage()
        self._address = self.elements.data_ptr()
        self._strides = self.view.stride()
        self._dtype = gradient_buffer.dtype
        self._num_own_uses = self._num_uses()
        self._num_own_tensors = internals.storage_use_count(self._storage._cdata)

    def _new_view(self) -> torch.Tensor:
        return in_own_storage(self._place.shaped(self.elements))

    def _num_uses(self) -> float:
        """Count the references to the view, and the tensors with its memory; NaN if this torch cannot."""
        # In older versions of torch, Python's count misses a view that is the `grad` of another parameter.
        in_torch: float = internals.tensor_use_count(self.view) + internals.storage_use_count(self._storage._cdata)
        in_python: float = internals.reference_count(self.view)
        return in_python + in_torch

    def vacate(self) -> bool:
        """Prepare the elements for other values. Returns whether the loop was still using them."""
        is_own = self.view.data_ptr() == self._address and self.view.stride() == self._strides
        if is_own and self._num_uses() == self._num_own_uses:
            return False
        if self._storage.data_ptr() != self._address:  # torch has moved it to shared memory, for another process
            self.view = self._new_view()
            self._storage = self.view.untyped_storage()
            return True
        copy = self._new_view().clone()
        if internals.has("swap_data_ptr"):
            internals.swap_data_ptr(self._storage, copy.untyped_storage())
        else:  # before torch 2.12, tensors made of it, such as p.grad.detach(), keep this memory
            is_shared = internals.storage_use_count(self._storage._cdata) > self._num_own_tensors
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
        self._storage = copy.untyped_storage()
        return True

    def _is_in_place(self, gradient: torch.Tensor | None) -> bool:
        """Whether it has the memory which it is about to be copied to; for example `p.grad.T`."""
        if gradient is None or gradient.is_sparse:
            return False
        return gradient.untyped_storage().data_ptr() == self._storage.data_ptr()

    def is_stored(self) -> bool:
        """Whether `p.grad` is the view. The user may have set another tensor, or its `data`."""
        view = self.view
        return self.parameter.grad is view and view.data_ptr() == self._address and view.stride() == self._strides

    def store(self) -> bool:
        """Copy `p.grad` into the gradient buffer, and replace it by a view. Returns whether there was a gradient."""
        parameter = self.parameter
        gradient = parameter.grad
        if gradient is None:
            return False
        if gradient is self.view and self.is_stored():
            return True
        if parameter.dtype != self._dtype:
            raise ModelError(
                f"weights were {self._dtype} when distribute() was called, and are {parameter.dtype} now: call "
                "model.half(), .double() or .to(dtype) before distribute(), or use its argument precision"
            )
        if gradient.requires_grad:  # cheaper than no_grad(), several times for each parameter and step
            gradient = gradient.detach()
        dense = densified(gradient)
        if self.vacate() and self._is_in_place(dense):
            dense = dense.clone()  # before torch 2.12, for example `p.grad.T`: read everything before writing
        parameter.grad = self.view.copy_(dense)
        return True


class GradientsInBuffers:
    """Implements `Gradients`: each `p.grad` is a view of a gradient buffer, in which several passes are summed."""

    def __init__(self, places: Sequence[ParameterPlace], gradient_buffers: Sequence[torch.Tensor]) -> None:
        """`gradient_buffers`: for each bucket, 1-D, with length and dtype of its weights."""
        self._slots = [_GradientSlot(place, gradient_buffers[place.bucket]) for place in places]
        self._slot_of = {id(slot.parameter): slot for slot in self._slots}  # hashing a tensor is a call of Python
        self._are_means = False  # whether they were averaged, and no pass came since

    def watch(self, nodes: Sequence[Any]) -> Sequence[Any]:
        """Needs no hooks."""
        return []

    def move(self, place: ParameterPlace) -> None:
        """Copies it at once, while it is in the caches."""
        self._are_means = False
        self._slot_of[id(place.parameter)].store()

    def close(self, bucket: int) -> None:
        """Does nothing: the next pass adds to the gradients."""

    def are_old(self) -> bool:
        """Also if the loop has changed them, but not to 0."""
        return self._are_means and any(slot.is_stored() and bool(slot.view.any()) for slot in self._slots)

    def collect(self) -> list[bool]:
        """Includes gradients that were set without a backward pass, or changed since."""
        marks = [slot.is_stored() or slot.store() for slot in self._slots]
        for slot, mark in zip(self._slots, marks, strict=True):
            if not mark:
                slot.vacate()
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

    def has(self, parameter: torch.Tensor) -> bool:
        """The training loop may have set it to None."""
        return parameter.grad is not None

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
        for slot in self._slots:
            elements = slot.elements
            if elements.itemsize > 2 or not slot.store():
                continue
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

    def __init__(self, places: Sequence[ParameterPlace], gradient_buffers: Sequence[torch.Tensor]) -> None:
        super().__init__(places, gradient_buffers)
        self._sums: dict[_GradientSlot, torch.Tensor] = {}  # 1-D, by parameter

    def move(self, place: ParameterPlace) -> None:
        """Adds it to the sum. If `p.grad` is another tensor, `zero_grad()` was called since the last pass."""
        self._are_means = False
        slot = self._slot_of[id(place.parameter)]
        goes_on = slot in self._sums and slot.is_stored()
        if not slot.store() or slot.elements.itemsize > 2:
            return
        if goes_on:
            self._sums[slot] += slot.elements
        else:
            self._sums[slot] = slot.elements.float()
        slot.elements.zero_()

    def round_sums(self, parameters: Iterable[torch.Tensor]) -> None:
        """Move the sums of these parameters to the gradient buffers."""
        for parameter in parameters:
            slot = self._slot_of[id(parameter)]
            if (total := self._sums.pop(slot, None)) is not None and slot.is_stored():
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
