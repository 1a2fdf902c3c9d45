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
    """One trainable array of a layer, together with its gradient.

    Training may move both arrays into buffers that are sent between ranks. So a layer must read `value` and `gradient`
    from the parameter in each pass, and change them only in place.

    Args:
        value: the weights, as a C-contiguous array of NumPy or CuPy.
        gradient: an array of the same shape and dtype. Every backward pass adds to it.
        is_table: whether the weights are a lookup table, as in an embedding, and not a factor of a matrix product.

    Example:
        gain = hpctrain.nn.Parameter(np.ones(4, "float32"), np.zeros(4, "float32"))
        gain.gradient += 0.5
        gain.value -= 0.1 * gain.gradient
    """

    value: Array
    gradient: Array
    is_table: bool = False

    @classmethod
    def zeros(cls, xp: ArrayModule, shape: tuple[int, ...], dtype: str, *, is_table: bool = False) -> Parameter:
        """Create a parameter whose value and gradient are zeros.

        Args:
            xp: the module `numpy` or `cupy`.
            shape: the shape of the parameter.
            dtype: the dtype of both arrays, such as "float32".
            is_table: whether the weights are a lookup table.

        Returns:
            The new `Parameter`.
        """
        return cls(xp.zeros(shape, dtype), xp.zeros(shape, dtype), is_table)


class _ByName(str):
    """Stands for a Python module in the state of a layer."""


class Module(ABC):
    """The base class of all layers and models of `hpctrain.nn`. Each layer has a backward pass that is written by hand.

    To use a model, call `forward` and then `backward`. These two handle one pass at a time. If several passes are in
    progress, as in a pipeline, call `forward_pass` and `backward_pass`, which hand the state of each pass to you.

    To write a layer, derive from this class and implement the following methods. Check the result with
    `nn.check_gradients`, and see docs/numpy.md for the rules.

    - `_forward(x)` returns a pair: the output, and `saved`, which is whatever `_backward_input` needs from this pass.
    - `_backward_input(gradient, saved)` gets the gradient of the output, and `saved`. It returns a pair: the gradient
      of the input, and `kept`, which is whatever `_backward_weight` needs.
    - `_backward_weight(kept)` gets `kept`, and adds to the gradients of the parameters.
    - `named_parameters()` lists the parameters.
    - `named_buffers()` lists the other arrays that training changes, such as running statistics. A checkpoint holds
      parameters and buffers, and no other attribute of the layer.

    A layer without parameters needs only the first two methods, and most layers have no buffers. A layer that contains
    other layers also implements `modules`.

    The backward pass has two halves so that a pipeline can separate them. The previous stage waits for the gradient of
    the input, while the gradients of the parameters are needed only in the optimizer step (Qi et al. 2023, "Zero bubble
    pipeline parallelism").

    Attributes:
        training: whether layers such as dropout behave as in training. It is True until you call `eval`.
        needs_input_gradient: whether `backward` must return the gradient of the input. It is True until you call
            `skip_input_gradient`.

    Example:
        class Gain(hpctrain.nn.Module):
            def __init__(self, xp, features, dtype):
                super().__init__()
                self.gain = hpctrain.nn.Parameter(xp.ones(features, dtype), xp.zeros(features, dtype))

            def _forward(self, x):
                return x * self.gain.value, x

            def _backward_input(self, gradient, x):
                return gradient * self.gain.value, (gradient, x)

            def _backward_weight(self, kept):
                gradient, x = kept
                self.gain.gradient += (gradient * x).sum(0)

            def named_parameters(self):
                return [("gain", self.gain)]

        hpctrain.nn.check_gradients(Gain(np, 4, "float32"), x.numpy())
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
        """Compute the output of the layer, and keep what the next `backward` needs.

        Args:
            x: the input for n samples, with the shape (n, ...). n may be 0. The array is not changed.

        Returns:
            The output, with the shape (n, ...).

        Example:
            layer = hpctrain.nn.Linear(np, 4, 2)
            outputs = layer.forward(np.ones((5, 4), "float32"))
            assert outputs.shape == (5, 2)
        """
        return self.forward_pass(x)[0]

    def backward(self, gradient: Array) -> Array | None:
        """Add to the gradients of the parameters, and compute the gradient of the input, for the last `forward`.

        Args:
            gradient: the gradient of the loss with respect to the output, with the shape of the output. The array is
                not changed.

        Returns:
            The gradient of the loss with respect to the input, with the shape of the input. It is None if the input
            holds tokens, and it may be None after `skip_input_gradient()`.

        Example:
            layer = hpctrain.nn.Linear(np, 4, 2)
            outputs = layer.forward(np.ones((5, 4), "float32"))
            layer.backward(np.ones_like(outputs))  # the gradient of outputs.sum()
            assert layer.bias.gradient.tolist() == [5, 5]
        """
        return self.backward_pass(gradient, self._saved)

    def forward_pass(self, x: Array) -> tuple[Array, Saved]:
        """Compute the output of the layer, and return it together with the state of this pass.

        Use it in place of `forward` if several passes are in progress. Their backward passes may follow in any order.

        Args:
            x: the input, as for `forward`.

        Returns:
            A pair: the output, and the state for `backward_pass` or `backward_input`.
        """
        if self.own_passes:
            output, state = self.own_passes.forward(self, x)
            self._saved = state.saved
            return output, state
        output, self._saved = self._forward(x)
        return output, self._saved

    def backward_pass(self, gradient: Array, saved: Saved) -> Array | None:
        """Run the backward pass that belongs to one call of `forward_pass`.

        Args:
            gradient: the gradient of the loss with respect to the output of that call.
            saved: the state that `forward_pass` has returned.

        Returns:
            The gradient of the input, as `backward` returns it.
        """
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
        """Run the first half of `backward_pass`, which computes the gradient of the input.

        The gradients of the parameters do not change until `backward_weight`.

        Args:
            gradient: the gradient of the loss with respect to the output. It is not copied, so do not change it until
                `backward_weight` is done.
            saved: the state that `forward_pass` has returned.

        Returns:
            A pair: the gradient of the input, and the state for `backward_weight`.
        """
        if self.own_passes:
            return self.own_passes.backward_input(self, gradient, saved)
        return self._backward_input(gradient, saved)

    def backward_weight(self, kept: Saved) -> None:
        """Run the second half of `backward_pass`, which adds to the gradients of the parameters.

        The halves of different passes may be called in any order.

        Args:
            kept: the state that `backward_input` has returned.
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
        """Register a function that is called at the start of every backward pass of this module.

        If the backward pass runs in two halves, the function is called before the second half, `backward_weight`.

        Args:
            callback: a function without arguments.

        Returns:
            A function without arguments that removes the callback.
        """
        key = object()
        self._before_backward[key] = callback
        return partial(self._before_backward.pop, key, None)

    def after_backward(self, callback: Callable[[], None]) -> Callable[[], object]:
        """Register a function that is called at the end of every backward pass of this module.

        The function is called as soon as this module is done, also if the model that contains the module is not done
        yet. If the backward pass runs in two halves, the function is called after the second half, `backward_weight`.

        Args:
            callback: a function without arguments.

        Returns:
            A function without arguments that removes the callback.
        """
        key = object()
        self._after_backward[key] = callback
        return partial(self._after_backward.pop, key, None)

    def named_parameters(self) -> list[tuple[str, Parameter]]:
        """Return a list of (name, `Parameter`) pairs, in the order of the forward pass.

        The layers of `hpctrain.nn` use the names that torch uses, such as "weight" and "bias". Pass the list to an
        optimizer. A layer of your own that has parameters implements this method.
        """
        return []

    def named_buffers(self) -> list[tuple[str, Array]]:
        """Return a list of (name, array) pairs for what the layer learns without gradients, such as running statistics.

        The layer must change these arrays in place. They are saved and exported with the weights. After each step, a
        buffer of real numbers has the mean over the replicas, and any other buffer has the value of the first replica.
        """
        return []

    def modules(self) -> Iterator[Module]:
        """Yield this module, and all modules inside it.

        A layer of your own that contains other layers implements this method.
        """
        yield self

    def train(self) -> Self:
        """Switch this module and all modules inside it to training mode, and return this module."""
        for module in self.modules():
            module.training = True
        return self

    def eval(self) -> Self:
        """Switch this module and all modules inside it to evaluation mode, without dropout, and return this module."""
        for module in self.modules():
            module.training = False
        return self

    def skip_input_gradient(self) -> None:
        """Let `backward` leave out the gradient of the input, which saves time. `backward` may then return None.

        Call it for a model whose input is data, because nothing needs the gradient of the data.
        """
        self.needs_input_gradient = False
