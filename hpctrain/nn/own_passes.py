"""The passes of a user's own layer. They look at what its methods return, so that a mistake is named where it is made.

Only shapes, dtypes and identities are compared, so a GPU is never waited for.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from hpctrain.base.notes import warn_caller
from hpctrain.errors import ModelError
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
    attributes: dict[str, int]  # see `_Assignments.call`
    number: int


class _AfterInput(NamedTuple):
    kept: Any
    attributes: dict[str, int]


class OwnPasses:
    """Calls the methods of one layer.

    Attributes:
        path: the name of the layer in its model, if that is known.
        is_strict: whether hpctrain makes its passes. If a loop does, mistakes that need not change its results only
            get a warning.
        checks_dtypes: whether the gradient of an input must have its dtype.
    """

    def __init__(self) -> None:
        self.path, self.is_strict, self.checks_dtypes = "", False, True
        self._num_forward = 0
        self._assignments = _Assignments()

    def forward(self, layer: Any, x: Any) -> tuple[Any, _AfterForward]:
        """See `Module.forward_pass`."""
        result, attributes = self._assignments.call(layer, layer._forward, x)
        output, saved = self._pair(layer, result, "_forward", "output, saved")
        self._num_forward += 1
        is_real = getattr(getattr(x, "dtype", None), "kind", "") == "f"
        return output, _AfterForward(saved, (x.shape, x.dtype) if is_real else None, attributes, self._num_forward)

    def backward(self, layer: Any, gradient: Any, state: _AfterForward) -> Any:
        """Both halves. Those of a base class would leave out the ones that the user has written."""
        if not is_own(type(layer), "_backward"):
            input_gradient, kept = self.backward_input(layer, gradient, state)
            self.backward_weight(layer, kept)
            return input_gradient
        self._check_attributes(layer, "_backward", state.attributes)
        return self._checked_gradient(layer, "_backward", layer._backward(gradient, state.saved), state)

    def backward_input(self, layer: Any, gradient: Any, state: _AfterForward) -> tuple[Any, _AfterInput]:
        """See `Module.backward_input`."""
        self._check_attributes(layer, "_backward_input", state.attributes)
        if state.number != self._num_forward:
            self._check_inner_layers(layer)
        result, attributes = self._assignments.call(layer, layer._backward_input, gradient, state.saved)
        input_gradient, kept = self._pair(layer, result, "_backward_input", "input_gradient, kept")
        input_gradient = self._checked_gradient(layer, "_backward_input", input_gradient, state)
        return input_gradient, _AfterInput(kept, state.attributes | attributes)

    def backward_weight(self, layer: Any, state: _AfterInput) -> None:
        """See `Module.backward_weight`."""
        self._check_attributes(layer, "_backward_weight", state.attributes)
        before = [(name, parameter, parameter.gradient) for name, parameter in layer.named_parameters()]
        try:
            layer._backward_weight(state.kept)
        except ValueError as error:  # NumPy does not say which array it means
            shapes = ", ".join(f'"{name}" {gradient.shape}' for name, _, gradient in before if gradient is not None)
            raise self._error(layer, f"_backward_weight has failed: {error}. Its gradients are {shapes}") from error
        for name, parameter, gradient in before:
            if parameter.gradient is not gradient:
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
            if gradient is not None:
                raise self._error(layer, text)
            self._object(layer, text)
        elif gradient.dtype != dtype and self.checks_dtypes:
            self._object(
                layer,
                f"{method} returns a gradient of {gradient.dtype}, but the input is {dtype}: give the arrays and the "
                "NumPy scalars of the layer the dtype of its input",
            )
        return gradient

    def _check_attributes(self, layer: Any, method: str, attributes: Mapping[str, int]) -> None:
        kind: type = type(layer)
        for name in self._assignments.replaced(attributes):
            if name in read_attributes(kind, method):
                raise self._error(
                    layer,
                    f"{method} uses self.{name}, which another pass has replaced: a pipeline has several passes in "
                    "progress. Return such arrays as the second result of _forward or _backward_input, which the next "
                    "method gets as its last argument",
                )

    def _check_inner_layers(self, layer: Any) -> None:
        names = getattr(getattr(layer._backward_input, "__code__", None), "co_names", ())
        if "backward" in names and any(module is not layer for module in layer.modules()):
            raise self._error(
                layer,
                "_backward_input calls backward() of a layer in it, which is for the last forward() only: a pipeline "
                "has several passes in progress. Call forward_pass, backward_input and backward_weight of that layer",
            )

    def _object(self, layer: Any, text: str) -> None:
        error = self._error(layer, text)
        if self.is_strict:
            raise error
        warn_caller(str(error))

    def _error(self, layer: Any, text: str) -> ModelError:
        return ModelError(f"{title(layer, self.path)}: {text}")


class _Assignments:
    """Counts how often the passes of a layer have assigned each of its attributes."""

    def __init__(self) -> None:
        self._counts: dict[str, int] = {}

    def call(self, layer: Any, method: Any, *arguments: Any) -> tuple[Any, dict[str, int]]:
        """Return the result of the method, and the counts of the attributes that it has assigned."""
        before = dict(vars(layer))
        result = method(*arguments)
        assigned = {}
        for name, value in vars(layer).items():
            if name not in before or not _is_same(value, before[name]):
                assigned[name] = self._counts[name] = self._counts.get(name, 0) + 1
        return result, assigned

    def replaced(self, assigned: Mapping[str, int]) -> Iterator[str]:
        """Those of these attributes that a later call has assigned again."""
        return (name for name, count in assigned.items() if self._counts[name] != count)


def _is_same(value: Any, other: Any) -> bool:
    """Numbers and shapes are the same if they are equal."""
    if value is other:
        return True
    if type(value) is tuple and type(other) is tuple:
        return len(value) == len(other) and all(map(_is_same, value, other))
    return type(value) in (int, float) and type(other) is type(value) and bool(value == other)


def _described(value: Any) -> str:
    if hasattr(value, "shape"):
        return f"an array of shape {value.shape}"
    return "None" if value is None else f"a {type(value).__name__}"
