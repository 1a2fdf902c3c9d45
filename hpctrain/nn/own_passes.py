"""The passes of a user's own layer. They look at what its methods return, so that a mistake is named where it is made.

Only shapes, dtypes and identities are compared, so a GPU is never waited for.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from hpctrain.base.notes import warn_caller
from hpctrain.errors import ModelError
from hpctrain.nn.assignments import Assignments, Place
from hpctrain.nn.read_attributes import read_attributes

_PASSES = ("_forward", "_backward", "_backward_input", "_backward_weight")


def is_own(kind: type, name: str) -> bool:
    """Whether a user has written this method of a class of layers."""
    return not str(getattr(getattr(kind, name), "__module__", "")).startswith("hpctrain.")


def has_own_passes(kind: type) -> bool:
    """Whether a user has written any of the methods that compute."""
    return any(is_own(kind, name) for name in _PASSES)


def title(layer: Any, path: str = "") -> str:
    """For messages: 'the layer "3" (Gain)', or without its path in the model 'the layer Gain'."""
    kind = type(layer).__name__
    return f'the layer "{path}" ({kind})' if path else f"the layer {kind}"


class _AfterForward(NamedTuple):
    saved: Any
    input_kind: tuple[tuple[int, ...], Any] | None  # shape and dtype, if the input has a gradient
    attributes: dict[Place, int]  # see `Assignments.call`
    number: int
    dropouts: Sequence[tuple[Any, Any]] = ()  # the inner ones, each with the keys that it had before the pass


class _AfterInput(NamedTuple):
    kept: Any
    attributes: dict[Place, int]


class OwnPasses:
    """Calls the methods of one layer.

    Attributes:
        path: the name of the layer in its model, if that is known.
        is_strict: whether hpctrain makes its passes. If a loop does, mistakes that need not change its results only
            get a warning.
        follows_layer: whether an earlier layer gets the gradient of its input.
        checks_dtypes: whether the gradient of an input must have its dtype.
        first_training: makes the next forward pass in training mode, given the layer, that pass and its input.
    """

    def __init__(self) -> None:
        self.path, self.is_strict, self.checks_dtypes = "", False, True
        self.follows_layer = False
        self.first_training: Callable[[Any, Callable[[Any], Any], Any], Any] | None = None
        self._num_forward = self._overwritten_until = 0
        self._output: Any = None  # the memory of the last one
        self._last: _AfterForward | None = None
        self._assignments = Assignments()

    def forward(self, layer: Any, x: Any) -> tuple[Any, _AfterForward]:
        """See `Module.forward_pass`."""
        forward = layer._forward
        if self.first_training and layer.training:
            forward, self.first_training = partial(self.first_training, layer, forward), None
        dropouts = [(inner, inner._swap_pass()) for inner in layer.modules() if hasattr(inner, "_swap_pass")]
        result, attributes = self._assignments.call(layer, forward, x)
        output, saved = self._pair(layer, result, "_forward", "output, saved")
        self._num_forward += 1
        memory = _memory_of(output)
        if memory is self._output and memory is not _memory_of(x) and hasattr(memory, "shape"):
            self._overwritten_until = self._num_forward
        self._output = memory
        is_real = getattr(getattr(x, "dtype", None), "kind", "") == "f"
        input_kind = (x.shape, x.dtype) if is_real else None
        self._last = _AfterForward(saved, input_kind, attributes, self._num_forward, dropouts)
        return output, self._last

    def _state_of(self, saved: Any) -> _AfterForward:
        """`Module.backward` has only what the layer has saved, and a layer may have a `forward` of its own."""
        if isinstance(saved, _AfterForward):
            return saved
        if self._last and self._last.saved is saved:
            return self._last
        return _AfterForward(saved, None, {}, self._num_forward)

    def backward(self, layer: Any, gradient: Any, saved: Any) -> Any:
        """Both halves. Those of a base class would leave out the ones that the user has written."""
        state = self._state_of(saved)
        if not is_own(type(layer), "_backward"):
            input_gradient, kept = self.backward_input(layer, gradient, state)
            self.backward_weight(layer, kept)
            return input_gradient
        result, _ = self._call_backward(layer, "_backward", state, gradient)
        return self._checked_gradient(layer, "_backward", result, state)

    def backward_input(self, layer: Any, gradient: Any, saved: Any) -> tuple[Any, _AfterInput]:
        """See `Module.backward_input`."""
        state = self._state_of(saved)
        if state.number < self._overwritten_until:
            self._object(layer, "_forward writes each output into the same array, which other passes still need")
        if state.number != self._num_forward:
            self._check_inner_layers(layer)
        result, attributes = self._call_backward(layer, "_backward_input", state, gradient)
        input_gradient, kept = self._pair(layer, result, "_backward_input", "input_gradient, kept")
        input_gradient = self._checked_gradient(layer, "_backward_input", input_gradient, state)
        return input_gradient, _AfterInput(kept, state.attributes | attributes)

    def backward_weight(self, layer: Any, state: _AfterInput) -> None:
        """See `Module.backward_weight`."""
        before = [(name, parameter, parameter.gradient) for name, parameter in layer.named_parameters()]
        try:
            self._call(layer, "_backward_weight", state.attributes, state.kept)
        except ValueError as error:  # NumPy does not say which array it means
            shapes = ", ".join(f'"{name}" {gradient.shape}' for name, _, gradient in before if gradient is not None)
            raise self._error(layer, f"_backward_weight has failed: {error}. Its gradients are {shapes}") from error
        for name, parameter, gradient in before:
            if gradient is not None and parameter.gradient is not gradient:
                self._object(
                    layer,
                    f'_backward_weight replaces the gradient of "{name}", but must add to it in place, because a step '
                    "may have several passes: write `gradient += ...`",
                )

    def _pair(self, layer: Any, result: Any, method: str, wanted: str) -> tuple[Any, Any]:
        """An array with two samples could be unpacked too."""
        if not isinstance(result, tuple | list) or len(result) != 2:
            found = f"{len(result)} values" if isinstance(result, tuple | list) else _described(result)
            raise self._error(layer, f"{method} returns {found}, but must return a pair: `return {wanted}`")
        return result[0], result[1]

    def _checked_gradient(self, layer: Any, method: str, gradient: Any, state: _AfterForward) -> Any:
        if state.input_kind is None or not layer.needs_input_gradient:
            return gradient
        shape, dtype = state.input_kind
        if getattr(gradient, "shape", None) != shape:
            text = f"{method} returns {_described(gradient)}, but the gradient must have the input's shape, {shape}"
            if self.follows_layer:
                raise self._error(layer, text)
            self._object(layer, text)
        elif gradient.dtype != dtype and self.checks_dtypes:
            self._object(
                layer,
                f"{method} returns a gradient of {gradient.dtype}, but the input is {dtype}: give the arrays and the "
                "NumPy scalars of the layer the dtype of its input",
            )
        return gradient

    def _call_backward(self, layer: Any, method: str, state: _AfterForward, gradient: Any) -> tuple[Any, Any]:
        """The method may repeat its forward pass to save memory, which must then draw the same masks."""
        present = [(dropout, dropout._swap_pass(keys)) for dropout, keys in state.dropouts]
        try:
            return self._call(layer, method, state.attributes, gradient, state.saved)
        finally:
            for dropout, keys in reversed(present):
                dropout._swap_pass(keys)

    def _call(self, layer: Any, method: str, earlier: Mapping[Place, int], *arguments: Any) -> tuple[Any, Any]:
        """See `Assignments.call`. `earlier`: what this pass has assigned. The method may put that back itself."""
        replaced = self._assignments.replaced(earlier)
        assigned: dict[Place, int] = {}
        try:
            result, assigned = self._assignments.call(layer, getattr(layer, method), *arguments)
        finally:  # the arrays of another pass may be the cause of an exception
            self._check_attributes(
                layer, method, {name for name, _ in replaced} - {name for name, _ in replaced & {*assigned}}
            )
        return result, assigned

    def _check_attributes(self, layer: Any, method: str, replaced: set[str]) -> None:
        kind: type = type(layer)
        for name in sorted(replaced):
            if name in read_attributes(kind, method):
                self._object(
                    layer,
                    f"{method} uses self.{name}, which another pass has replaced: several passes are in progress. If "
                    "the value belongs to one pass, return it as the second result of _forward or _backward_input, "
                    "which the next method gets as its last argument",
                )

    def _check_inner_layers(self, layer: Any) -> None:
        names = getattr(getattr(layer._backward_input, "__code__", None), "co_names", ())
        if "backward" in names and any(module is not layer for module in layer.modules()):
            self._object(
                layer,
                "_backward_input calls backward() of a layer in it, which is for the last forward() only: several "
                "passes are in progress. Call forward_pass, backward_input and backward_weight of that layer",
            )

    def _object(self, layer: Any, text: str) -> None:
        error = self._error(layer, text)
        if self.is_strict:
            raise error
        warn_caller(str(error))

    def _error(self, layer: Any, text: str) -> ModelError:
        return ModelError(f"{title(layer, self.path)}: {text}")


def _memory_of(array: Any) -> Any:
    base = getattr(array, "base", None)
    return array if base is None else base


def _described(value: Any) -> str:
    if hasattr(value, "shape"):
        return f"an array of shape {value.shape}"
    return "None" if value is None else f"a {type(value).__name__}"
