"""Gradients of a torch module that its training loop must not use: in temporary buffers, and NaN in their place."""

from __future__ import annotations

import math
import sys
import weakref
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

import torch

from hpctrain.errors import ModelError
from hpctrain.parallel.adapters.torch_parameters import ParameterPlace
from hpctrain.parallel.data.gradient_sync.gradient_sync import TemporaryBuffers

CHANGED = (
    "gradients were changed between backward() and step(), but with read_gradients=False, or with a "
    "model in stages, this rank does not have all of them. Clip with distribute(..., clip_norm=...), "
    "and scale the loss; or omit read_gradients"
)


def before_nodes(nodes: Iterable[Any], method: Callable[[], None]) -> Sequence[Any]:
    """Call a method of an object before autograd runs each of these nodes; returns the handles of the hooks.

    Autograd never releases its hooks, so they only have a weak reference to the object.
    """
    weak = weakref.WeakMethod(method)

    def before(_: Any) -> None:
        if (call := weak()) is not None:
            call()

    return [node.register_prehook(before) for node in nodes]


class Placeholders:
    """The gradient of one parameter of each optimizer, the smallest, is NaN as long as the loop must not use any.

    So changes that would have no effect, such as clipping, are noticed. After a step, placeholders stay until
    zero_grad(): if the next step still finds them, the loop expects gradients to be added up over steps.

    Attributes:
        follow_steps: whether there are some after steps.
    """

    def __init__(self, optimizers: Iterable[torch.optim.Optimizer], trained: Collection[torch.Tensor]) -> None:
        """`trained`: the parameters with gradients."""
        in_optimizers = [
            [its for group in optimizer.param_groups for its in group["params"] if its in trained]
            for optimizer in optimizers
        ]
        self._parameters = {min(own, key=lambda its: its.numel() or sys.maxsize) for own in in_optimizers if own}
        self._shown: dict[torch.Tensor, torch.Tensor] = {}
        self.follow_steps = False
        self._are_of_step = False
        self._are_left = False

    def watch(self, nodes: Mapping[torch.Tensor, Any]) -> Sequence[Any]:
        """Register hooks, because autograd must not add to NaN. `nodes`: of each parameter. Returns their handles."""
        return before_nodes([nodes[parameter] for parameter in self._parameters], self.remove)

    def show(self, *, after_step: bool = False) -> None:
        """Set them, before or after a step of the optimizers."""
        self._are_of_step = after_step
        self.follow_steps = self.follow_steps or after_step
        for its in self._parameters:
            self._shown[its] = its.grad = torch.full(its.shape, math.nan, dtype=its.dtype, device=its.device)

    def are_unchanged(self, parameters: Iterable[torch.Tensor]) -> bool:
        """Whether none has been changed, and all other gradients of these parameters are still None.

        Those of the last step may change: a rank without samples still has them, or has called zero_grad().
        """
        return (
            not self._shown
            or self._are_of_step
            or (
                not any(its._version for its in self._shown.values())  # number of in-place operations so far
                and all(its.grad is self._shown.get(its) for its in parameters)
            )
        )

    def remove(self) -> None:
        """Set those gradients to None."""
        for parameter, placeholder in self._shown.items():
            if parameter.grad is placeholder:
                parameter.grad = None
                self._are_left = self._are_left or (self._are_of_step and not placeholder._version)
        self._shown = {}

    def were_left(self) -> bool:
        """Remove them, and return whether the loop had not cleared those of the last step."""
        self.remove()
        were_left, self._are_left = self._are_left, False
        return were_left


class GradientsThroughBuffers:
    """Implements `Gradients`: each is copied into the gradient buffer of its bucket at once; `p.grad` becomes None.

    There are `Placeholders` after the last pass of a step. Not earlier, because layers may add gradients themselves.
    """

    def __init__(
        self,
        places: Sequence[ParameterPlace],
        buffers: TemporaryBuffers,
        placeholders: Placeholders,
        num_passes: int = 1,
    ) -> None:
        """`num_passes`: in a step."""
        self._buffers = buffers
        self._placeholders = placeholders
        self._num_passes, self._passes = num_passes, 0
        self._parameters = [place.parameter for place in places]
        self._here: set[torch.Tensor] = set()  # parameters with a gradient on this rank, in any pass of this step
        self._anywhere: set[torch.Tensor] = set()
        self._open: dict[int, torch.Tensor] = {}

    def watch(self, nodes: Sequence[Any]) -> Sequence[Any]:
        """Needs no hooks."""
        return []

    @torch.no_grad()
    def move(self, place: ParameterPlace) -> None:
        """Copies it into a gradient buffer, which is opened for the first gradient of its bucket and released after
        the last one.
        """
        parameter, gradient = place.parameter, place.parameter.grad
        if gradient is None:
            return
        if place.bucket not in self._open:
            self._open[place.bucket] = self._buffers.open(place.bucket, gradient)
        gradient_buffer = self._open[place.bucket][place.start : place.stop].view(parameter.shape)
        # also adds to an earlier part of the gradient
        gradient_buffer.add_(gradient.to_dense() if gradient.is_sparse else gradient)
        parameter.grad = None
        self._here.add(parameter)

    def close(self, bucket: int) -> None:
        """Releases the gradient buffer to the synchroniser."""
        self._open.pop(bucket, None)

    def end_pass(self) -> None:
        """No rank has gradients any more."""
        self._passes += 1
        if self._passes >= self._num_passes:
            self._placeholders.show()

    def check_unchanged(self) -> None:
        """Raises ModelError if `p.grad` was changed, replaced or set to None."""
        if not self._placeholders.are_unchanged(self._parameters):
            raise ModelError(CHANGED)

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
        self._passes = 0
        here, self._here = self._here, set()  # a discarded step needs nothing else
        return [parameter in here for parameter in self._parameters]

    def take_changes(self) -> None:
        """Does nothing, because the user has no access to these gradients."""

    def hand_back(self, marks: Sequence[bool]) -> None:
        """Does not set `p.grad`."""
        self._anywhere = {parameter for parameter, mark in zip(self._parameters, marks, strict=True) if mark}

    def has(self, parameter: torch.Tensor) -> bool:
        """Whether any rank has a gradient."""
        return parameter in self._anywhere

    def forget(self) -> None:
        """Starts the next step."""
        self._passes = 0
        self._placeholders.remove()
        self._here.clear()
        self._anywhere = set()


class GradientsOfStep(GradientsThroughBuffers):
    """Implements `Gradients`: `p.grad` is a view of its gradient buffer from the first to the last pass of a step.

    Backward passes add to it there. 16-bit gradients are added to a float32 buffer instead, and `p.grad` is None. After
    the average no rank has complete gradients, so `p.grad` is None, or NaN as in the base class.
    """

    def __init__(self, places: Sequence[ParameterPlace], buffers: TemporaryBuffers, placeholders: Placeholders) -> None:
        super().__init__(places, buffers, placeholders)
        self._views: dict[torch.Tensor, torch.Tensor] = {}

    @torch.no_grad()
    def move(self, place: ParameterPlace) -> None:
        """Copies it into a gradient buffer, which is opened for the first gradient."""
        parameter, gradient = place.parameter, place.parameter.grad
        if gradient is None or gradient is self._views.get(parameter):
            return
        self._here.add(parameter)
        is_narrow = gradient.itemsize == 2
        like = gradient.new_empty(0, dtype=torch.float32) if is_narrow else gradient
        view = self._buffers.open(place.bucket, like)[place.start : place.stop].view(parameter.shape)
        dense = gradient.to_dense() if gradient.is_sparse else gradient
        if is_narrow:
            view += dense
            parameter.grad = None
        else:
            parameter.grad = self._views[parameter] = view.copy_(dense)

    def close(self, bucket: int) -> None:
        """Does nothing: the next pass adds to the gradients."""

    def end_pass(self) -> None:
        """Does nothing: only the average takes the gradients."""

    def collect(self) -> list[bool]:
        """Releases the gradient buffers to the synchroniser. Raises ModelError as the base class does."""
        self._let_go()
        return super().collect()

    def hand_back(self, marks: Sequence[bool]) -> None:
        """Does not set `p.grad`."""
        super().hand_back(marks)
        if any(marks):
            self._placeholders.show()

    def forget(self) -> None:
        """Also removes gradients of a pass that raised an exception."""
        self._let_go()
        super().forget()

    def _let_go(self) -> None:
        for parameter, view in self._views.items():
            if parameter.grad is view:
                parameter.grad = None
        self._views.clear()
