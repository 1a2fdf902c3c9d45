"""The base class of layers: parameters with gradients, a forward pass, and a hand-written backward pass."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from types import ModuleType
from typing import Any, Self

from hpctrain.nn.own_passes import OwnPasses, has_own_passes

Array = Any
"""A numpy.ndarray or cupy.ndarray, of the model's dtype; tokens and class numbers are int64."""
ArrayModule = Any
"""The module that makes arrays: numpy or cupy."""
Saved = Any  # state of one forward pass that its backward pass needs


@dataclass(eq=False)
class Parameter:
    """One trainable array.

    Layers look up both arrays each time and change them only in place, because they may be views of flat buffers
    that are sent between ranks.

    Attributes:
        value: the weights, C-contiguous.
        gradient: of the same shape and dtype; every backward pass adds to it.
        is_table: whether it is a lookup table and not a factor of a matrix product.
    """

    value: Array
    gradient: Array
    is_table: bool = False

    @classmethod
    def zeros(cls, xp: ArrayModule, shape: tuple[int, ...], dtype: str, *, is_table: bool = False) -> Parameter:
        """A parameter of zeros, with no gradient yet."""
        return cls(xp.zeros(shape, dtype), xp.zeros(shape, dtype), is_table)


class _ByName(str):
    """Stands for a Python module in the state of a layer."""


class Module(ABC):
    """Base of all layers and of models. A layer of your own implements these methods:

        class Gain(nn.Module):
            def __init__(self, xp, features, dtype):
                super().__init__()
                self.gain = nn.Parameter(xp.ones(features, dtype), xp.zeros(features, dtype))

            def _forward(self, x):  # the output, and what the backward pass needs
                return x * self.gain.value, x

            def _backward_input(self, gradient, x):  # the gradient of the input, and what the next method needs
                return gradient * self.gain.value, (gradient, x)

            def _backward_weight(self, kept):  # adds to the gradients of the parameters
                gradient, x = kept
                self.gain.gradient += (gradient * x).sum(0)

            def named_parameters(self):
                return [("gain", self.gain)]

    A layer without parameters needs only the first two. One that contains other layers also implements `modules`.
    Only parameters are saved.

    `forward` and `backward` handle one pass at a time. For several passes in progress, `forward_pass` returns the state
    of its pass together with the output, and `backward_pass` takes this state; they may be called in any order.

    A backward pass has two halves, which a pipeline schedule may separate: the gradient of the input, for which the
    previous rank waits, and the gradients of the parameters, which are needed only in the optimizer step (Qi et al.
    2023, "Zero bubble pipeline parallelism"). A layer without parameters has only the first half. Callbacks around
    backward are called for the second half, because this half changes the gradients of parameters.

    Attributes:
        training: whether layers such as dropout behave as in training (the default).
        needs_input_gradient: whether `backward` returns the gradient of the input.
    """

    training = True
    needs_input_gradient = True
    own_passes: OwnPasses | None = None  # of a layer that a user has written

    def __init__(self) -> None:
        self._before_backward: dict[object, Callable[[], None]] = {}
        self._after_backward: dict[object, Callable[[], None]] = {}
        # State of the last pass, kept until the next one replaces it, because freeing and allocating memory is slow.
        self._saved: Saved = None
        if has_own_passes(type(self)):
            self.own_passes = OwnPasses()

    def __getstate__(self) -> dict[str, Any]:
        """For copies, which have no callbacks. Python cannot copy a module such as NumPy."""
        state = {name: _ByName(its.__name__) if type(its) is ModuleType else its for name, its in vars(self).items()}
        state |= {"_before_backward": {}, "_after_backward": {}}
        return state | ({"own_passes": OwnPasses()} if self.own_passes else {})

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update({name: import_module(its) if type(its) is _ByName else its for name, its in state.items()})

    def forward(self, x: Array) -> Array:
        """The output for `x`, (n, ...) with n samples; n may be 0. `x` is not changed.

        The docstring of a layer's `_forward` gives the shapes of its input and output.
        """
        return self.forward_pass(x)[0]

    def backward(self, gradient: Array) -> Array | None:
        """Add to the gradients of the parameters, and compute the gradient of the input.

        Args:
            gradient: of the loss with respect to the output of the last `forward`, with its shape. Not changed.

        Returns:
            The gradient with respect to the input, with its shape; None for tokens, and after `skip_input_gradient()`.
        """
        return self.backward_pass(gradient, self._saved)

    def forward_pass(self, x: Array) -> tuple[Array, Saved]:
        """The result of `forward`, and the state that `backward_pass` needs for this pass."""
        if self.own_passes:
            output, state = self.own_passes.forward(self, x)
            self._saved = state.saved
            return output, state
        output, self._saved = self._forward(x)
        return output, self._saved

    def backward_pass(self, gradient: Array, saved: Saved) -> Array | None:
        """`backward` for the forward pass that returned `saved`."""
        for callback in tuple(self._before_backward.values()):
            callback()
        if self.own_passes:
            input_gradient = self.own_passes.backward(self, gradient, saved)
        else:
            input_gradient = self._backward(gradient, saved)
        for callback in tuple(self._after_backward.values()):
            callback()
        return input_gradient

    def backward_input(self, gradient: Array, saved: Saved) -> tuple[Array | None, Saved]:
        """The first half of `backward_pass`: the gradient with respect to the input, and the state for
        `backward_weight`.

        No gradient of a parameter changes, and no callback is called. `gradient` must not change until
        `backward_weight` is done, because it is not copied.
        """
        if self.own_passes:
            return self.own_passes.backward_input(self, gradient, saved)
        return self._backward_input(gradient, saved)

    def backward_weight(self, kept: Saved) -> None:
        """The second half, for the `backward_input` that returned `kept`: add to the gradients of the parameters.

        Halves of several passes may be called in any order.
        """
        for callback in tuple(self._before_backward.values()):
            callback()
        if self.own_passes:
            self.own_passes.backward_weight(self, kept)
        else:
            self._backward_weight(kept)
        for callback in tuple(self._after_backward.values()):
            callback()

    @abstractmethod
    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """Implements `forward_pass`."""

    def _backward(self, gradient: Array, saved: Saved) -> Array | None:
        """Implements `backward_pass`, without the callbacks."""
        input_gradient, kept = self._backward_input(gradient, saved)
        self._backward_weight(kept)
        return input_gradient

    @abstractmethod
    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array | None, Saved]:
        """Implements `backward_input`."""

    def _backward_weight(self, kept: Saved) -> None:  # noqa: B027
        """Implements `backward_weight`, without the callbacks. Does nothing for a layer without parameters."""

    def before_backward(self, callback: Callable[[], None]) -> Callable[[], object]:
        """Call `callback()` at the start of every `backward` of this module, until the returned function is called."""
        key = object()
        self._before_backward[key] = callback
        return partial(self._before_backward.pop, key, None)

    def after_backward(self, callback: Callable[[], None]) -> Callable[[], object]:
        """The same at the end of every `backward` of this module (not of modules that contain it)."""
        key = object()
        self._after_backward[key] = callback
        return partial(self._after_backward.pop, key, None)

    def named_parameters(self) -> list[tuple[str, Parameter]]:
        """All parameters in the order of the forward pass, with the names that torch uses."""
        return []

    def modules(self) -> Iterator[Module]:
        """This module and all its submodules."""
        yield self

    def train(self) -> Self:
        """Switch to training mode."""
        for module in self.modules():
            module.training = True
        return self

    def eval(self) -> Self:
        """Switch to evaluation mode."""
        for module in self.modules():
            module.training = False
        return self

    def skip_input_gradient(self) -> None:
        """Never compute the gradient of the input: for data it is not needed, and can cost a third of a pass."""
        self.needs_input_gradient = False
