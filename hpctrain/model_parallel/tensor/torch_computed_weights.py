"""Split layers whose weight is computed in each pass: by `weight_norm`, `spectral_norm`, pruning or a parametrization.

Such a function may combine any elements. So its parameters and buffers stay whole on each rank, which computes the
whole weight and takes its part; in the backward pass the ranks gather the gradient of the weight.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch
from torch.nn.utils.parametrize import is_parametrized, type_before_parametrizations

from hpctrain.layout.parts import Parts
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.nn.torch_operator import apply_operator
from hpctrain.torch_support.torch_autograd import eager
from hpctrain.torch_support.tracing.torch_snapshot import unchanged

_WEIGHTS = "weight", "bias"

Convert = Callable[[Any], Callable[[], None]]
"""Makes an ordinary layer compute with the parts of this rank; returns a function that undoes this."""


def is_computed(layer: torch.nn.Module, path: str) -> bool:
    """Whether a tensor of a layer is the result of a parametrization, or is set by a hook."""
    owner, _, name = path.rpartition(".")
    layer = layer.get_submodule(owner)
    return is_parametrized(layer, name) or isinstance(vars(layer).get(name), torch.Tensor)


def has_tensor(layer: torch.nn.Module, name: str) -> bool:
    """Without computing it, which may change buffers."""
    return is_computed(layer, name) or getattr(layer, name, None) is not None


def own_tensor(layer: torch.nn.Module, path: str, parts: Parts, axis: TensorAxis) -> torch.Tensor:
    """This rank's part of a weight of a layer, for one pass."""
    owner, _, name = path.rpartition(".")
    tensor: torch.Tensor = getattr(layer.get_submodule(owner), name)
    if is_computed(layer, path):
        for dim, part in enumerate(parts):
            if not part.is_whole:
                tensor = apply_operator(axis.gathering(part).transposed, tensor.movedim(dim, -1)).movedim(-1, dim)
    return tensor


def as_ordinary(layer: torch.nn.Module) -> torch.nn.Module:
    """The layer, or one like it whose parameters are the present values of its computed weights."""
    if not any(is_computed(layer, name) for name in _WEIGHTS):
        return layer
    with unchanged(layer), torch.no_grad():
        values = {name: getattr(layer.eval(), name, None) for name in _WEIGHTS}
        like = next(layer.parameters(), values["weight"])  # a hook's result has the dtype of the last pass
        return _with_weights(layer, {name: x if x is None else x.detach().to(like) for name, x in values.items()})


def convert_layer(layer: Any, parts: Mapping[str, Parts], axis: TensorAxis, convert: Convert) -> Callable[[], None]:
    """`convert(layer)`, also if it has computed weights, whose `parts` are given by name."""
    if not parts:
        return convert(layer)
    layer.forward = partial(_forward, layer, parts, axis, convert)
    return partial(delattr, layer, "forward")


@eager
def _forward(layer: Any, parts: Mapping[str, Parts], axis: TensorAxis, convert: Convert, input: torch.Tensor) -> Any:
    weights = {
        name: own_tensor(layer, name, parts[name], axis) if name in parts else getattr(layer, name, None)
        for name in _WEIGHTS
    }
    ordinary = _with_weights(layer, weights)
    undo = convert(ordinary)
    try:
        return ordinary.forward(input)
    finally:
        undo()  # or a reference cycle would keep the weight


def _with_weights(layer: torch.nn.Module, weights: Mapping[str, torch.Tensor | None]) -> torch.nn.Module:
    """A layer with the same attributes and these weights, without what computes them."""
    made: torch.nn.Module = object.__new__(type_before_parametrizations(layer))
    vars(made).update({name: value for name, value in vars(layer).items() if name not in ("forward", *_WEIGHTS)})
    vars(made).update(
        _parameters=dict(weights),
        _buffers={name: buffer for name, buffer in layer._buffers.items() if not name.startswith(_WEIGHTS)},
        _modules={name: module for name, module in layer._modules.items() if name != "parametrizations"},
    )
    return made
