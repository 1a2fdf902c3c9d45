"""Gradients of a torch module: in permanent gradient buffers, in which passes add them up; and missing ones."""

from __future__ import annotations

import warnings
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from operator import attrgetter
from typing import Any, Protocol

import torch

from hpctrain.comm.rank_ranges import named
from hpctrain.errors import ModelError
from hpctrain.parallel.adapters.gradients.torch_temporary_gradients import GradientsOfStep, GradientsThroughBuffers
from hpctrain.parallel.adapters.torch_parameters import ParameterPlace, in_own_storage
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.trainable import Bucket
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


class GradientsInBuffers:
    """Implements `Gradients`: each `p.grad` is a view of a gradient buffer, in which several passes are summed.

    A loop may keep the gradients of earlier passes, `[p.grad for p in model.parameters()]`, after zero_grad(). If it
    still has them when the buffer is needed again, they get other memory.
    """

    def __init__(self, places: Sequence[ParameterPlace], gradient_buffers: Sequence[torch.Tensor]) -> None:
        """`gradient_buffers`: for each bucket, 1-D, with length and dtype of its weights."""
        self._slots: dict[torch.Tensor, torch.Tensor] = {
            place.parameter: gradient_buffers[place.bucket][place.start : place.stop] for place in places
        }
        self._places: dict[torch.Tensor, ParameterPlace] = {place.parameter: place for place in places}
        self._views = {parameter: self._view(parameter) for parameter in self._slots}
        self._storages = {parameter: view.untyped_storage() for parameter, view in self._views.items()}
        for first in [*self._slots][:1]:  # a frozen stage has none
            self._num_own_uses, self._num_own_tensors = self._num_uses(first), self._num_tensors(first)
        self._addresses = {parameter: slot.data_ptr() for parameter, slot in self._slots.items()}
        self._strides = {parameter: view.stride() for parameter, view in self._views.items()}
        self._are_means = False  # whether they were averaged, and no pass came since

    def _view(self, parameter: torch.Tensor) -> torch.Tensor:
        return in_own_storage(self._places[parameter].shaped(self._slots[parameter]))

    def _num_uses(self, parameter: torch.Tensor) -> float:
        """Number of references to its view, and to tensors with the same memory, such as `p.grad.detach()`."""
        # In older versions of torch, Python's count misses a view that is the `grad` of another parameter.
        in_torch: float = internals.tensor_use_count(self._views[parameter])
        in_python: float = internals.reference_count(self._views[parameter])
        return in_python + in_torch + self._num_tensors(parameter)

    def _num_tensors(self, parameter: torch.Tensor) -> float:
        """Number of tensors with the memory of its view. Counts are NaN if this torch does not provide them."""
        count: float = internals.storage_use_count(self._storages[parameter]._cdata)
        return count

    def _vacate(self, parameter: torch.Tensor) -> None:
        """Called before something else is written to its place in the gradient buffer."""
        view = self._views[parameter]
        is_own = view.data_ptr() == self._addresses[parameter] and view.stride() == self._strides[parameter]
        del view
        if is_own and self._num_uses(parameter) == self._num_own_uses:
            return
        copy, storage = self._view(parameter).clone(), self._storages[parameter]
        if internals.has("swap_data_ptr"):
            internals.swap_data_ptr(storage, copy.untyped_storage())
        else:  # before torch 2.12, tensors made of it, such as p.grad.detach(), keep this memory
            if self._num_tensors(parameter) > self._num_own_tensors and not self._is_in_place(parameter.grad, storage):
                warnings.warn(
                    "the loop still has a tensor made of a gradient of an earlier backward(), such as p.grad.detach(): "
                    "it now gets the numbers of the next one. Keep p.grad itself or p.grad.clone(), or use torch 2.12 "
                    "or newer",
                    stacklevel=2,
                )
            if is_own:
                self._views[parameter].data = copy
            copy = self._view(parameter)
        self._views[parameter], self._storages[parameter] = copy, copy.untyped_storage()

    @staticmethod
    def _is_in_place(gradient: torch.Tensor | None, storage: torch.UntypedStorage) -> bool:
        """Whether it has this memory, which it is about to be copied to; for example `p.grad.T`."""
        if gradient is None or gradient.is_sparse:
            return False
        return gradient.untyped_storage().data_ptr() == storage.data_ptr()

    def _is_stored(self, parameter: torch.Tensor) -> bool:
        """Whether `p.grad` is the view of its gradient buffer. The user may have set another tensor, or its `data`."""
        gradient = parameter.grad
        return (
            gradient is self._views[parameter]
            and gradient.data_ptr() == self._addresses[parameter]
            and gradient.stride() == self._strides[parameter]
        )

    def _store(self, parameter: torch.Tensor) -> bool:
        """Copy `p.grad` into the gradient buffer, and replace it by a view. Returns whether there was a gradient."""
        gradient = parameter.grad
        if gradient is None:
            return False
        if not self._is_stored(parameter):
            slot = self._slots[parameter]
            if parameter.dtype != slot.dtype:
                raise ModelError(
                    f"weights were {slot.dtype} when distribute() was called, and are {parameter.dtype} now: call "
                    "model.half(), .double() or .to(dtype) before distribute(), or use its argument precision"
                )
            if gradient.requires_grad:  # cheaper than no_grad(), several times for each parameter and step
                gradient = gradient.detach()
            dense = gradient.to_dense() if gradient.is_sparse else gradient
            self._vacate(parameter)
            view = self._views[parameter]
            if dense.untyped_storage().data_ptr() == view.untyped_storage().data_ptr():
                dense = dense.clone()  # before torch 2.12, for example `p.grad.T`: read everything before writing
            parameter.grad = view.copy_(dense)
        return True

    def watch(self, nodes: Sequence[Any]) -> Sequence[Any]:
        """Needs no hooks."""
        return []

    def move(self, place: ParameterPlace) -> None:
        """Copies it at once, while it is in the caches."""
        self._are_means = False
        self._store(place.parameter)

    def close(self, bucket: int) -> None:
        """Does nothing: the next pass adds to the gradients."""

    def are_old(self) -> bool:
        """Also if the loop has changed them, but not to 0."""
        return self._are_means and any(self._is_stored(its) and bool(view.any()) for its, view in self._views.items())

    def collect(self) -> list[bool]:
        """Includes gradients that were set without a backward pass, or changed since."""
        marks = [self._store(parameter) for parameter in self._slots]
        for (parameter, slot), mark in zip(self._slots.items(), marks, strict=True):
            if not mark:
                self._vacate(parameter)
                slot.zero_()
        return marks

    def take_changes(self) -> None:
        """Does the same as before an average."""
        GradientsInBuffers.collect(self)

    def hand_back(self, marks: Sequence[bool]) -> None:
        """Sets `p.grad` to views of the means."""
        for (parameter, view), mark in zip(self._views.items(), marks, strict=True):
            parameter.grad = view if mark else None
        self._are_means = True

    def has(self, parameter: torch.Tensor) -> bool:
        """The training loop may have set it to None."""
        return parameter.grad is not None

    def num_changes(self) -> int:
        """Through `p.grad`, or through the pieces that an optimizer gets."""
        return sum(map(attrgetter("_version"), chain(self._views.values(), self._slots.values())))

    def forget(self) -> None:
        """Same as zero_grad()."""
        for parameter in self._slots:
            parameter.grad = None


class GradientsAddedToMeans(GradientsInBuffers):
    """Implements `Gradients` if each pass may be averaged: 16-bit means are summed in float32.

    `p.grad` is their sum, rounded. Autograd would add the gradients of a further pass to it, so these are kept separate
    until they are averaged too.
    """

    def __init__(self, places: Sequence[ParameterPlace], gradient_buffers: Sequence[torch.Tensor]) -> None:
        super().__init__(places, gradient_buffers)
        self._means: dict[torch.Tensor, torch.Tensor] = {}  # for each parameter: 1-D, float32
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
        for parameter, slot in self._slots.items():
            if slot.itemsize > 2 or not self._store(parameter):
                continue
            self._means[parameter] = _changed_as(slot, before[parameter]) if parameter in before else slot.float()
            slot.zero_()

    def collect(self) -> list[bool]:
        """Only includes the gradients of this rank since the last average."""
        self._set_aside()
        return super().collect()

    @torch.no_grad()
    def hand_back(self, marks: Sequence[bool]) -> None:
        """Adds the new means to the previous ones."""
        for parameter, mean in self._means.items():
            slot = self._slots[parameter]
            slot.copy_(mean.add_(slot))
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
        self._sums: dict[torch.Tensor, torch.Tensor] = {}  # 1-D, by parameter

    @torch.no_grad()
    def move(self, place: ParameterPlace) -> None:
        """Adds it to the sum. If `p.grad` is another tensor, `zero_grad()` was called since the last pass."""
        self._are_means = False
        parameter, slot = place.parameter, self._slots[place.parameter]
        goes_on = parameter in self._sums and self._is_stored(parameter)
        if not self._store(parameter) or slot.itemsize > 2:
            return
        if goes_on:
            self._sums[parameter] += slot
        else:
            self._sums[parameter] = slot.float()
        slot.zero_()

    @torch.no_grad()
    def round_sums(self, parameters: Iterable[torch.Tensor]) -> None:
        """Move the sums of these parameters to the gradient buffers."""
        for parameter in parameters:
            if (total := self._sums.pop(parameter, None)) is not None and self._is_stored(parameter):
                self._slots[parameter].copy_(total.add_(self._slots[parameter]))

    def collect(self) -> list[bool]:
        """Rounds the sums."""
        self.round_sums([*self._sums])
        return super().collect()

    def forget(self) -> None:
        """Also removes gradients of a pass that raised an exception."""
        self._sums.clear()
        super().forget()


def gradients_of(places: Sequence[ParameterPlace], buckets: Sequence[Bucket], plan: Plan) -> Gradients:
    """The gradients of these parameters, in the kind of buffers that the plan needs."""
    temporary = plan.gradient_sync.temporary_buffers
    if temporary is None:
        narrow = GradientsOfPasses if plan.num_passes > 1 else GradientsAddedToMeans
        kind = narrow if plan.precision.sixteen_bits else GradientsInBuffers
        return kind(places, [bucket.gradient_buffer for bucket in buckets])
    if temporary.last_for_step:
        return GradientsOfStep(places, temporary)
    return GradientsThroughBuffers(places, temporary)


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
