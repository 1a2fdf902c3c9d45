"""Checks how a user has put a model together, before hpctrain makes its passes. It calls no pass of the model."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from hpctrain.arrays.library import package_of
from hpctrain.errors import ModelError
from hpctrain.nn.initial_weights import our_parameters
from hpctrain.nn.module import ArrayModule, Module, Parameter
from hpctrain.nn.own_passes import has_own_passes, is_own, title
from hpctrain.nn.sequential import Sequential
from hpctrain.nn.ties import items_of, shared_memory


def named_modules(model: Module, path: str = "") -> Iterator[tuple[str, Module]]:
    """The model and all layers in it, with their paths. Those in a user's layer have the path of that layer."""
    if isinstance(model, Sequential) and not is_own(type(model), "modules"):
        yield path, model
        for name, layer in model.named_layers():
            yield from named_modules(layer, f"{path}.{name}" if path else name)
    else:
        yield from ((path, module) for module in model.modules() if isinstance(module, Module))


def check_model(model: Module) -> None:
    """Raise ModelError for a `first_mistake`. From now on the passes of the model are strict."""
    if mistake := first_mistake(model):
        raise ModelError(mistake)
    make_strict(model)


def first_mistake(model: Module) -> str:
    """Say why some weights of a model that is not distributed yet would not be trained or saved; else empty."""
    inner_first = [*named_modules(model)][::-1]  # their parameters are among those of the outer ones
    problems = ((path, layer, _problem(layer, model)) for path, layer in inner_first)
    mistakes = (f"{title(layer, path)} {problem}" for path, layer, problem in problems if problem)
    return next(mistakes, "") or shared_memory(model)


def notes_on_zeros(model: Module, whole: Module) -> list[str]:
    """A note if our layers in `model`, a part of the `whole` one, have only zeros. One such layer alone can learn."""
    ours = [its for layer in model.modules() for its in our_parameters(layer).values()]
    num_layers = sum(bool(our_parameters(layer)) for layer in whole.modules())
    if num_layers < 2 or not ours or any(parameter.value.any() for parameter in ours):
        return []
    return ["the layers of hpctrain.nn in the model have only zeros, and cannot learn: call nn.initialize(model, seed)"]


def make_strict(model: Module) -> None:
    """Before hpctrain makes its passes: see `OwnPasses`."""
    for path, layer in named_modules(model):
        if layer.own_passes:
            layer.own_passes.path, layer.own_passes.is_strict = path, True


def check_arrays(model: Module, xp: ArrayModule, dtype: str) -> None:
    """Raise ModelError unless all weights are arrays of this library, and have the job's `training.dtype`."""
    for name, parameter in model.named_parameters():
        if not isinstance(parameter.value, xp.ndarray):
            raise ModelError(
                f'the weights "{name}" are an array of {package_of(parameter.value)}, but this model computes with '
                f"{xp.__name__}: give the factory an argument xp, and create all arrays with it"
            )
        if parameter.value.dtype != dtype:
            raise ModelError(
                f'the weights "{name}" are {parameter.value.dtype}, but training.dtype is "{dtype}": give the factory '
                "an argument dtype, and pass it to all layers; or change that setting"
            )


def _problem(layer: Module, model: Module) -> str:
    if "_before_backward" not in vars(layer):
        return "does not call super().__init__(): begin its __init__ with that"
    if not has_own_passes(type(layer)):
        return next(_problems_of_buffers(layer, ()), "") if is_own(type(layer), "named_buffers") else ""
    named = layer.named_parameters()
    if not isinstance(named, list | tuple) or not all(map(_is_named_parameter, named)):
        return 'must return a list of pairs from named_parameters(), such as [("gain", self.gain)], each a Parameter'
    if len({name for name, _ in named}) < len(named):
        return "has several parameters with the same name in named_parameters(): give each its own"
    inner = [module for module in layer.modules() if module is not layer]
    if len(inner) == len([*layer.modules()]):
        return "must also yield itself from modules()"
    problems = [*_problems_of_parameters(dict(named)), *_problems_of_attributes(layer, dict(named), model)]
    problems += _problems_of_buffers(layer, inner)
    beside_layers = {*_parameters(layer)}.difference(*map(_parameters, inner))
    if (
        beside_layers
        and not is_own(type(layer), "_backward")
        and type(layer)._backward_weight is Module._backward_weight
    ):
        problems.append("has parameters, but no method _backward_weight, which must add to their gradients")
    return problems[0] if problems else ""


def _is_named_parameter(entry: Any) -> bool:
    return (
        isinstance(entry, tuple) and len(entry) == 2 and isinstance(entry[0], str) and isinstance(entry[1], Parameter)
    )


def _problems_of_parameters(named: Mapping[str, Parameter]) -> Iterator[str]:
    for name, parameter in named.items():
        value, gradient = parameter.value, parameter.gradient
        if package_of(value) not in ("numpy", "cupy") or value.dtype.kind != "f":
            yield f'has a {_kind(value)} as the value of "{name}", which must be an array of real numbers'
        elif _kind(gradient) != _kind(value):
            yield f'has a {_kind(gradient)} as the gradient of "{name}", whose value is a {_kind(value)}'
        elif gradient is value:
            yield f'has one array as both value and gradient of "{name}": give the gradient its own zeros'


def _problems_of_buffers(layer: Module, inner: Sequence[Module]) -> Iterator[str]:
    named = layer.named_buffers()
    if not isinstance(named, list | tuple) or not all(map(_is_named_buffer, named)):
        yield (
            'must return a list of pairs from named_buffers(), such as [("mean", self.mean)], each with an array of '
            "numbers that __init__ has created"
        )
        return
    names = [name for name, _ in (*named, *layer.named_parameters())]
    if len({*names}) < len(names):
        yield "has a buffer with the name of another buffer, or of a parameter: give each its own"
    listed = {id(array) for _, array in named}
    if any(id(array) not in listed for module in inner for _, array in module.named_buffers()):
        yield "contains a layer with buffers, which would not be saved: list them in its own named_buffers() too"


def _is_named_buffer(entry: Any) -> bool:
    if not (isinstance(entry, tuple) and len(entry) == 2 and isinstance(entry[0], str)):
        return False
    array = entry[1]
    return package_of(array) in ("numpy", "cupy") and not np.isscalar(array) and array.dtype.kind in "fiub"


def _problems_of_attributes(layer: Module, named: Mapping[str, Parameter], model: Module) -> Iterator[str]:
    """It may hold a layer that stands elsewhere in the model, to share its weights."""
    arrays = {id(array): name for name, its in named.items() for array in (its.value, its.gradient)}
    for attribute, held in vars(layer).items():
        for value in items_of(held) if attribute != "_saved" else ():
            if isinstance(value, Module) and not any(value is module for module in model.modules()):
                yield f"contains a {type(value).__name__} in self.{attribute}, but modules() does not yield it"
            elif isinstance(value, Module | Parameter) and not {*_parameters(value)} <= {
                *named.values(),
                *_shared(value, model),
            }:
                yield (
                    f"has weights in self.{attribute} that named_parameters() does not list, so they would be neither "
                    "trained nor saved: list them, or keep constants in a plain array"
                )
            elif id(value) in arrays:
                yield (
                    f'keeps an array of the parameter "{arrays[id(value)]}" in self.{attribute}, but training moves '
                    "these arrays: keep only the Parameter, and read its value and gradient in each pass"
                )


def _shared(value: Module | Parameter, model: Module) -> list[Parameter]:
    return _parameters(model) if isinstance(value, Module) else []


def _parameters(value: Module | Parameter) -> list[Parameter]:
    return [value] if isinstance(value, Parameter) else [parameter for _, parameter in value.named_parameters()]


def _kind(array: Any) -> str:
    if not hasattr(array, "shape"):
        return type(array).__name__
    return f"{package_of(array)} array of {array.dtype} {array.shape}"
