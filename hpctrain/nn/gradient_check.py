"""`check_gradients`: compares the backward pass of a layer with finite differences. Only users call it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from importlib import import_module
from typing import Any

import numpy as np

from hpctrain.arrays.global_generators import generators_kept, seed_generator
from hpctrain.arrays.library import on_host, package_of
from hpctrain.errors import ModelError
from hpctrain.nn.dropout import key_dropout
from hpctrain.nn.module import Array, Module, Parameter
from hpctrain.nn.own_model import first_mistake, make_strict, named_modules
from hpctrain.nn.own_passes import title

_NUM_DIRECTIONS = 3
_FINE_STEP, _FINE_TOLERANCE = 1e-7, 1e-4  # relative; for a layer that computes in float64 when it gets that
_COARSE_STEP, _COARSE_TOLERANCE = 1e-3, 2e-2
_INPUT_SHIFT, _WEIGHT_SHIFT = 0.01, 0.2


def check_gradients(layer: Module, x: Array) -> None:
    """Compare the backward pass of a layer, or of a whole model, with finite differences.

    The check computes in float64. It uses values near `x` and near the layer's weights, because weights of exactly 0 or
    1 would hide mistakes. It keeps several passes in progress at once, as a pipeline does. It also checks that each
    pass adds to the gradients of the weights, and does not overwrite them. Afterwards, the layer is as it was before.
    Call this before `distribute`.

    Args:
        layer: a `Module`, in the mode that you want to check. A new layer is in training mode.
        x: the inputs for a few samples, with the shape (n, ...), as an array of the library that the layer uses.

    Raises ModelError if a gradient is wrong. The message names the first wrong gradient, which is that of a parameter
    or that of the input.

    Example:
        layer = hpctrain.nn.Linear(np, 4, 3)
        inputs = np.random.rand(5, 4).astype("float32")
        hpctrain.nn.check_gradients(layer, inputs)
    """
    if not isinstance(layer, Module) or package_of(x) not in ("numpy", "cupy") or not x.ndim or not x.size:
        raise ModelError("check_gradients(layer, x) needs a Module of hpctrain.nn, and an array with some samples")
    if mistake := first_mistake(layer):
        raise ModelError(mistake)
    with _as_before(layer):
        make_strict(layer)
        dtype = next((parameter.value.dtype for _, parameter in layer.named_parameters()), x.dtype)
        _Comparison(layer, x.astype(dtype) if x.dtype.kind == "f" else x).run()


@contextmanager
def _as_before(model: Module) -> Iterator[None]:
    """Context after which layers and parameters have their earlier attributes and buffers. No weight is written."""
    modules = [module for _, module in named_modules(model)]
    held = [*modules, *filter(None, (module.own_passes for module in modules))]
    held += [entry[1] for entry in model.named_parameters() if isinstance(entry, tuple) and type(entry[1]) is Parameter]
    with generators_kept(), ExitStack() as undo:
        for thing in held:
            undo.callback(_set_attributes, thing, dict(vars(thing)))
        for _, array in model.named_buffers():
            undo.callback(array.__setitem__, ..., array.copy())
        yield


def _set_attributes(thing: Any, attributes: dict[str, Any]) -> None:
    vars(thing).clear()
    vars(thing).update(attributes)


class _Comparison:
    """The loss is the sum of the outputs, each with a random factor."""

    def __init__(self, layer: Module, x: Array) -> None:
        self._layer, self._x = layer, x
        self._xp: Any = import_module(package_of(x))
        self._random = np.random.default_rng(0)
        self._named = layer.named_parameters()
        self._is_real = x.dtype.kind == "f"

    def run(self) -> None:
        # The layer's own dtype shows wrong shapes and dtypes.
        for _, parameter in self._named:
            parameter.value, parameter.gradient = parameter.value.copy(), self._xp.zeros_like(parameter.value)
        output, saved = self._forward(self._x.copy())
        self._layer.backward_pass(self._xp.ones_like(output), saved)

        self._move_to_float64()
        self._factors = self._noise(output.shape)
        if self._loss() != self._loss():
            raise self._error("has other outputs, or NaN, in a second pass with the same inputs: check it after eval()")
        of_input, of_weights = self._gradients()
        for name, parameter in reversed(self._named):  # a mistake spoils the gradients of all earlier layers
            self._compare(f'"{name}"', parameter.value, of_weights[name])
        if self._is_real and self._layer.needs_input_gradient:
            self._compare("the input", self._x, of_input)

    def _move_to_float64(self) -> None:
        for _, parameter in self._named:
            parameter.value = self._near(parameter.value, _WEIGHT_SHIFT)
            parameter.gradient = self._xp.zeros_like(parameter.value)
        if self._is_real:
            self._x = self._near(self._x, _INPUT_SHIFT)
        for _, module in named_modules(self._layer):
            if module.own_passes:
                module.own_passes.checks_dtypes = False  # a layer may convert to the dtype that it was made for

    def _near(self, array: Array, shift: float) -> Array:
        """Other numbers of the same signs, without zeros and ties, at which a maximum has no derivative."""
        host = on_host(array).astype("float64")
        shifts = shift * _size(host) * self._random.uniform(0.1, 1, host.shape)
        signs = np.sign(host) if host.any() else self._random.choice([-1, 1], host.shape)
        signed_shifts = np.where(signs < 0, -shifts, shifts)
        return self._xp.asarray(np.array(host + signed_shifts))

    def _gradients(self) -> tuple[Array, dict[str, Array]]:
        """Those of one pass, while a second one is in progress, whose gradients are 0."""
        layer, x, factors = self._layer, self._x.copy(), self._factors.copy()
        _, saved = self._forward(x)
        _, other_saved = self._forward(self._x[::-1].copy())
        of_input, kept = layer.backward_input(factors, saved)
        _, other_kept = layer.backward_input(self._factors * 0, other_saved)
        layer.backward_weight(kept)
        if not (self._xp.array_equal(x, self._x) and self._xp.array_equal(factors, self._factors)):
            raise self._error("changes its input or the gradient that it gets, which other layers still need: copy it")
        of_weights = {name: parameter.gradient.copy() for name, parameter in self._named}
        layer.backward_weight(other_kept)
        for name, parameter in self._named:
            if of_weights[name].any() and not parameter.gradient.any():
                raise self._error(f'overwrites the gradient of "{name}", but must add to it: write `gradient += ...`')
        return of_input, of_weights

    def _compare(self, name: str, array: Array, gradient: Array) -> None:
        """Along random directions, so that all elements count, and the time does not grow with their number."""
        for _ in range(_NUM_DIRECTIONS if array.size else 0):
            direction = self._noise(array.shape) * _size(on_host(array))
            terms = gradient * direction
            found, typical = float(terms.sum()), float(self._xp.sqrt((terms * terms).sum()))
            expected, tolerance, noise = self._derivative(array, direction)
            if not abs(found - expected) <= tolerance * max(abs(expected), typical) + noise:
                raise self._error(
                    f"has a wrong gradient of {name}: along a random direction, the backward pass gives {found:.6g}, "
                    f"and finite differences give {expected:.6g}"
                )

    def _derivative(self, array: Array, direction: Array) -> tuple[float, float, float]:
        """Of the loss; also the relative and the absolute error that it may have."""
        slope = self._slope(array, direction)
        size = float(abs(self._forward(self._x.copy())[0] * self._factors).sum())
        fine, noise = slope(_FINE_STEP), 10 * np.finfo("float64").eps * size / _FINE_STEP
        if fine and abs(fine - slope(3 * _FINE_STEP)) <= _FINE_TOLERANCE / 10 * abs(fine) + noise:
            return fine, _FINE_TOLERANCE, noise
        return slope(_COARSE_STEP), _COARSE_TOLERANCE, float(np.finfo("float32").eps) * size / _COARSE_STEP

    def _slope(self, array: Array, direction: Array) -> Callable[[float], float]:
        centre = array.copy()

        def slope(step: float) -> float:
            array[...] = centre + step * direction
            above = self._loss()
            array[...] = centre - step * direction
            below = self._loss()
            array[...] = centre
            return (above - below) / (2 * step)

        return slope

    def _loss(self) -> float:
        return float((self._forward(self._x.copy())[0] * self._factors).sum())

    def _forward(self, x: Array) -> tuple[Array, Any]:
        """Dropout, and a layer that draws from a global generator, get the same numbers each time."""
        key_dropout(self._layer, 0, np.arange(len(x)))
        for name in ("python", "numpy"):
            seed_generator(name, 0)
        return self._layer.forward_pass(x)

    def _noise(self, shape: tuple[int, ...]) -> Array:
        return self._xp.asarray(np.array(self._random.standard_normal(shape)))

    def _error(self, text: str) -> ModelError:
        return ModelError(f"{title(self._layer)} {text}")


def _size(array: np.ndarray) -> float:
    """Of a typical element; 1 for zeros."""
    return float(abs(array).mean()) if array.any() else 1.0
