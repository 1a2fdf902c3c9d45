"""Norms and other layers of activations of which each rank of the tensor axis has some features, in torch."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import prod
from typing import Any

import torch

from hpctrain.model_parallel.tensor.torch_split_linear import CONVOLUTIONS
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.nn.torch_operator import apply_operator
from hpctrain.torch_support.torch_layer_kinds import NormBase


def num_features(layer: torch.nn.Module) -> int:
    """The number of features of a layer that can be divided by features; 0 for any other layer."""
    if type(layer) in (torch.nn.LayerNorm, torch.nn.RMSNorm) and len(layer.normalized_shape) == 1:  # type: ignore[arg-type]
        return int(layer.normalized_shape[0])  # type: ignore[index]
    if _has_channels_apart(layer):
        return int(layer.num_features if isinstance(layer, NormBase) else layer.groups)  # type: ignore[arg-type]
    return int(layer.num_channels) if type(layer) is torch.nn.GroupNorm else 0


def _has_channels_apart(layer: Any) -> bool:
    """Whether it computes each channel by itself, as BatchNorm and depthwise convolutions do."""
    of_one_each = isinstance(layer, CONVOLUTIONS) and layer.groups == layer.in_channels == layer.out_channels
    return of_one_each or isinstance(layer, NormBase)


def share_features(layer: Any, axis: TensorAxis) -> Callable[[], None]:
    """Have a layer, whose parameters and buffers are those of this rank already, compute as one rank of several.

    Means over features are computed over all ranks. Returns a function that undoes this.
    """
    if isinstance(layer, NormBase):
        return lambda: None
    if _has_channels_apart(layer):
        groups, layer.groups = layer.groups, len(layer.weight)
        return partial(setattr, layer, "groups", groups)
    layer.forward = partial(_group_norm if isinstance(layer, torch.nn.GroupNorm) else _norm, layer, axis)
    return partial(delattr, layer, "forward")


def _norm(layer: Any, axis: TensorAxis, input: torch.Tensor) -> torch.Tensor:
    """A LayerNorm or RMSNorm of (..., own features)."""
    x = input.float() if input.itemsize == 2 else input
    mean = partial(_mean, axis, dims=(-1,), number=layer.normalized_shape[0])
    if isinstance(layer, torch.nn.LayerNorm):
        x = x - mean(x)
    eps = torch.finfo(x.dtype).eps if layer.eps is None else layer.eps
    x = (x * (mean(x * x) + eps).rsqrt()).to(input.dtype)
    weight: torch.Tensor | None = layer.weight
    bias: torch.Tensor | None = getattr(layer, "bias", None)
    x = x if weight is None else x * weight
    return x if bias is None else x + bias


def _group_norm(layer: torch.nn.GroupNorm, axis: TensorAxis, input: torch.Tensor) -> torch.Tensor:
    """For (n, own channels, ...): with whole groups on this rank, or one group divided among ranks."""
    if layer.num_groups > 1:
        return torch.nn.functional.group_norm(input, layer.num_groups // axis.size, layer.weight, layer.bias, layer.eps)
    x = input.float() if input.itemsize == 2 else input
    mean = partial(_mean, axis, dims=(*range(1, x.dim()),), number=layer.num_channels * prod(x.shape[2:]))
    x = x - mean(x)
    x = (x * (mean(x * x) + layer.eps).rsqrt()).to(input.dtype)
    if not layer.affine:
        return x
    of_channels = -1, *[1] * (x.dim() - 2)
    return x * layer.weight.view(of_channels) + layer.bias.view(of_channels)


def _mean(axis: TensorAxis, x: torch.Tensor, dims: tuple[int, ...], number: int) -> torch.Tensor:
    """The mean over `number` elements, of which each rank has some. All ranks use it, so its gradients are summed."""
    return apply_operator(axis.made_and_used_by_all, x.sum(dims, keepdim=True)) / number
