"""Gradients of a torch module in temporary buffers, which exist only until their bucket has been exchanged."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import torch

from hpctrain.base.composing import idle
from hpctrain.errors import ModelError
from hpctrain.parallel.adapters.gradients.torch_sparse import densified
from hpctrain.parallel.adapters.torch_parameters import ParameterPlace
from hpctrain.parallel.data.gradient_sync.gradient_sync import TemporaryBuffers


class GradientsThroughBuffers:
    """Implements `Gradients`: `p.grad` becomes None at once, and one kernel joins the gradients of a bucket."""

    moves_in_batches = False

    def __init__(self, places: Sequence[ParameterPlace], buffers: TemporaryBuffers) -> None:
        self._buffers = buffers
        self._parameters = [place.parameter for place in places]
        self._here: set[int] = set()  # ids of parameters with a gradient on this rank, in any pass of this step
        self._anywhere: set[int] = set()
        self._open: dict[int, tuple[torch.Tensor, dict[int, torch.Tensor]]] = {}  # buffers, and gradients by start

    def watch(self, nodes: Sequence[Any]) -> Sequence[Any]:
        """Needs no hooks."""
        return []

    def move(self, places: Sequence[ParameterPlace]) -> None:
        """Keeps it for the gradient buffer, which is opened for the first gradient of its bucket."""
        (place,) = places
        parameter, gradient = place.parameter, place.parameter.grad
        if gradient is None:
            return
        if place.bucket not in self._open:
            self._open[place.bucket] = self._buffers.open(place.bucket, gradient, zeros=False), {}
        _, gradients = self._open[place.bucket]
        if place.start < place.stop:
            flat = place.flattened(densified(gradient))
            earlier = gradients.get(place.start)  # reentrant checkpoints compute a gradient in parts
            gradients[place.start] = flat if earlier is None else earlier + flat
        parameter.grad = None
        self._here.add(id(parameter))

    def close(self, bucket: int) -> None:
        """Fills the gradient buffer, with zeros between the gradients, and releases it to the synchroniser."""
        if bucket not in self._open:
            return
        buffer, gradients = self._open.pop(bucket)
        pieces = []
        stop = 0
        for start in sorted(gradients):
            if stop < start:
                pieces.append(buffer.new_zeros(1).expand(start - stop))
            pieces.append(gradients[start])
            stop = start + gradients[start].numel()
        if stop < buffer.numel():
            buffer[stop:].zero_()
        if pieces:
            with torch.no_grad():
                torch.cat(pieces, out=buffer[:stop])

    def are_old(self) -> bool:
        """False: there are no means."""
        return False

    def collect(self) -> list[bool]:
        """Raises ModelError for gradients that were set without a backward pass, because their buffer was already
        sent.
        """
        for parameter in self._parameters:
            if parameter.grad is not None:
                raise ModelError(
                    "a gradient was set outside of a backward pass, but with parallel.shard=gradients or parameters "
                    "gradients are sent during the pass: use parallel.shard=optimizer"
                )
        here, self._here = self._here, set()  # a discarded step needs nothing else
        return [id(parameter) in here for parameter in self._parameters]

    def take_changes(self) -> None:
        """Does nothing, because the user has no access to these gradients."""

    def hand_back(self, marks: Sequence[bool]) -> None:
        """Does not set `p.grad`."""
        self._anywhere = {id(parameter) for parameter, mark in zip(self._parameters, marks, strict=True) if mark}

    def have(self, parameters: Iterable[torch.Tensor]) -> list[bool]:
        """Whether any rank has a gradient."""
        return [id(parameter) in self._anywhere for parameter in parameters]

    def num_changes(self) -> int:
        """0: no loop sees these buffers."""
        return 0

    def forget(self) -> None:
        """Starts the next step."""
        self._here.clear()
        self._anywhere = set()


class GradientsOfStep(GradientsThroughBuffers):
    """Implements `Gradients`: `p.grad` is a view of its gradient buffer from the first to the last pass of a step.

    Backward passes add to it there. 16-bit gradients are added to a float32 buffer instead, and `p.grad` is None. After
    the average no rank has complete gradients, so `p.grad` is None.
    """

    def __init__(self, places: Sequence[ParameterPlace], buffers: TemporaryBuffers) -> None:
        super().__init__(places, buffers)
        self._views: dict[torch.Tensor, torch.Tensor] = {}

    @torch.no_grad()
    def move(self, places: Sequence[ParameterPlace]) -> None:
        """Copies it into a gradient buffer, which is opened for the first gradient."""
        (place,) = places
        parameter, gradient = place.parameter, place.parameter.grad
        if gradient is None or gradient is self._views.get(parameter):
            return
        self._here.add(id(parameter))
        is_narrow = gradient.itemsize == 2
        like = gradient.new_empty(0, dtype=torch.float32) if is_narrow else gradient
        view = place.view(self._buffers.open(place.bucket, like))
        dense = densified(gradient)
        if is_narrow:
            view += dense
            parameter.grad = None
        else:
            parameter.grad = self._views[parameter] = view.copy_(dense)

    @idle
    def close(self, bucket: int) -> None:
        """Does nothing: the next pass adds to the gradients."""

    def collect(self) -> list[bool]:
        """Releases the gradient buffers to the synchroniser. Raises ModelError as the base class does."""
        self._let_go()
        return super().collect()

    def forget(self) -> None:
        """Also removes gradients of a pass that raised an exception."""
        self._let_go()
        super().forget()

    def _let_go(self) -> None:
        for parameter, view in self._views.items():
            if parameter.grad is view:
                parameter.grad = None
        self._views.clear()
