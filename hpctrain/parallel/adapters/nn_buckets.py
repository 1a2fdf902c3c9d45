"""Buckets for a model of `hpctrain.nn`: its parameters in flat arrays, and temporary gradient buffers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple, NoReturn

import numpy as np

from hpctrain.errors import ModelError
from hpctrain.layout.buckets import Slot
from hpctrain.nn.module import Parameter
from hpctrain.parallel.data.gradient_sync.gradient_sync import TemporaryBuffers


class NnPlace(NamedTuple):
    """Position of a parameter: it begins at element `start` of a bucket."""

    parameter: Parameter
    bucket: int
    start: int
    shape: tuple[int, ...]


class Absent:
    """Placeholder for the value of a parameter that this rank does not have completely."""

    def __getattr__(self, name: str) -> NoReturn:
        """Any other access to the array raises an error with the reason."""
        raise ModelError(
            "weights are not available: with parallel.shard=parameters each rank stores a part of them, and "
            "they are only complete during a step"
        )


ABSENT = Absent()


def without_values(array: Any) -> Any:
    """An array of the same shape and dtype, without memory."""
    return np.broadcast_to(np.zeros_like(array, shape=1), array.shape)


def owned_part(slot: Slot, owned: slice) -> slice:
    """The owned elements of a parameter."""
    start, stop = max(slot.start, owned.start), min(slot.stop, owned.stop)
    start = min(start, slot.stop)
    return slice(start - slot.start, max(start, stop) - slot.start)


def moved(array: Any, flat: Any, start: int, part: slice = slice(None)) -> Any:
    """A view of 1-D `flat` from `start` on, filled with the elements of `array`; with its shape if all elements fit."""
    own = array.reshape(-1)[part]
    view = flat[start : start + own.size]
    view[...] = own
    return view.reshape(array.shape) if own.size == array.size else view


def replaced(array: Any, by: Any) -> Any:
    """Returns `by`: the array is replaced."""
    return by


class TransientBuffers:
    """Opens the gradient buffer of a bucket before the first layer adds to it, and reports when the last one has."""

    def __init__(
        self, model: Any, cuts: Sequence[Sequence[Slot]], parameters: Sequence[Any], buffers: TemporaryBuffers
    ) -> None:
        self._cuts = cuts
        self._parameters = parameters
        self._buffers = buffers
        self._open: set[int] = set()
        self._uses = [0] * len(cuts)  # for each bucket, the number of uses by layers, each of which adds to a gradient
        self._filled: Callable[[int], object]
        self.stop: list[Callable[[], object]] = []  # each removes a callback
        buckets = {parameters[slot.index]: number for number, slots in enumerate(cuts) for slot in slots}
        for module, times in Counter(model.modules()).items():  # a layer may be used several times
            if len(list(module.modules())) == 1 and module.named_parameters():
                numbers = [buckets[parameter] for _, parameter in module.named_parameters()]
                for number in numbers:
                    self._uses[number] += times
                self.stop.append(module.before_backward(partial(self._before, numbers)))
                self.stop.append(module.after_backward(partial(self._after, numbers)))
        self._left = [*self._uses]  # remaining uses in this pass

    def watch(self, filled: Callable[[int], object]) -> None:
        """Call `filled(number)` when all gradients of a bucket are complete."""
        self._filled = filled

    def end(self) -> None:
        """End the backward pass."""
        for number in tuple(self._open):
            self._close(number)
        self._left = [*self._uses]

    def _before(self, numbers: Sequence[int]) -> None:
        for number in set(numbers) - self._open:
            if not self._left[number]:
                raise ModelError(
                    "a layer adds to a gradient that has already been summed over ranks, because it is called more "
                    "often than it is listed in the model's modules(): use parallel.shard=optimizer"
                )
            slots = self._cuts[number]
            gradient_buffer = self._buffers.open(number, self._parameters[slots[0].index].value)
            self._open.add(number)
            for slot in slots:
                parameter = self._parameters[slot.index]
                parameter.gradient = gradient_buffer[slot.start : slot.stop].reshape(parameter.value.shape)

    def _after(self, numbers: Sequence[int]) -> None:
        for number in numbers:
            self._left[number] -= 1
            if self._left[number] == 0:
                self._close(number)
                self._filled(number)

    def _close(self, number: int) -> None:
        self._open.discard(number)
        for slot in self._cuts[number]:
            self._parameters[slot.index].gradient = None
