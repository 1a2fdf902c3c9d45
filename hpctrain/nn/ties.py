"""Weights that several layers use. A layer lists their `Parameter`, or reaches it through a layer that it holds."""

from __future__ import annotations

from typing import Any

import numpy as np

from hpctrain.arrays.adjacent import address_of
from hpctrain.arrays.library import namespace_of
from hpctrain.nn.module import Module, Parameter


def items_of(value: Any) -> list[Any]:
    """What an attribute holds: the items of a dict, list or tuple, and else the value itself."""
    if isinstance(value, dict):
        return [*value.values()]
    return [*value] if isinstance(value, list | tuple) else [value]


def reached_parameters(layer: Module) -> list[Parameter]:
    """Those that it lists, and those of any other layer that it, or a layer in it, holds in an attribute."""
    parameters = [parameter for _, parameter in layer.named_parameters()]
    modules, seen = [*layer.modules()], {id(layer)}
    for module in modules:  # the list grows
        for held in vars(module).values() if getattr(module, "own_passes", None) else ():
            for other in items_of(held):
                if isinstance(other, Module) and id(other) not in seen:
                    seen.add(id(other))
                    modules += other.modules()
                    parameters += [parameter for _, parameter in other.named_parameters()]
    return [*dict.fromkeys(parameters)]


def shared_memory(model: Module) -> str:
    """Say which two parameters are views of the same memory; else empty. Training gives each memory of its own."""
    named = {parameter: name for name, parameter in reversed(model.named_parameters())}
    for kind in ("value", "gradient"):
        arrays = [(name, getattr(parameter, kind)) for parameter, name in named.items()]
        spans = sorted((*_span(array), name, array) for name, array in arrays if getattr(array, "size", 0))
        for number, (_, end, name, array) in enumerate(spans):
            for begin, _, other_name, other in spans[number + 1 :]:
                if begin >= end:
                    break
                if namespace_of(array).shares_memory(array, other):
                    first, second = sorted([name, other_name])
                    return (
                        f'the parameters "{first}" and "{second}" share memory, but training would move them apart: '
                        "to tie weights, let both layers list the same Parameter, and transpose or slice its value "
                        "and gradient in each pass"
                    )
    return ""


def _span(array: Any) -> tuple[int, int]:
    """The addresses at which its elements begin and end."""
    reaches = (np.array(array.shape, np.int64) - 1) * np.array(array.strides, np.int64)
    address = address_of(array)
    return address + int(reaches[reaches < 0].sum()), address + int(reaches[reaches > 0].sum()) + array.itemsize
