"""Activation checkpointing: keep the inputs of each block, and compute the other activations again in backward.

A chain of n layers keeps n activations; divided into blocks it keeps one for each block, and those inside one block
while they are computed again. It costs about one more forward pass.

Chen, Xu, Zhang and Guestrin, "Training deep nets with sublinear memory cost", 2016, arXiv:1604.06174, section 4.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import isqrt
from typing import Any

import torch
from torch.utils.checkpoint import checkpoint, checkpoint_sequential

from hpctrain.errors import ModelError
from hpctrain.torch_support.torch_layer_kinds import NormBase
from hpctrain.torch_support.torch_model_blocks import blocks_in, outermost_chains


def recompute_activations(model: torch.nn.Module, split_inputs: Callable[..., Any] | None = None) -> None:
    """Make the blocks of `model` compute their activations again in backward. The results are bitwise identical.

    Blocks are the children, with layers of their own, of its outermost nn.Sequential and nn.ModuleList. A chain of
    plain layers has no such children, and is divided into about sqrt(n) parts. Keyed dropout drops the same elements
    the second time, and so do torch's own random layers. `split_inputs`: a `SplitBlockInputs`, which replaces torch's
    `checkpoint`.

    Raises ModelError for a model without any such chain, and for one whose layers keep running statistics, because
    these would count each batch twice.
    """
    recomputed = split_inputs or partial(checkpoint, use_reentrant=False)
    own_blocks = [*getattr(model, "own_blocks", dict)().values()]  # of a `ModuleChunk`
    inside = (layer for part in own_blocks or [model] for layer in part.modules())
    if any(isinstance(module, NormBase) and module.track_running_stats for module in inside):
        raise ModelError(
            "training.checkpoint_activations=true: a layer such as BatchNorm would count each batch twice in "
            "its running mean: use GroupNorm or LayerNorm instead, or checkpoint_activations=false"
        )
    if own_blocks:  # a stage of a module that runs its own forward()
        for block in dict.fromkeys(own_blocks):
            if next(block.children(), None) is not None:
                _replace_forward(block, partial(recomputed, block.forward))
        return
    chains = list(outermost_chains(model))
    if not chains:
        raise ModelError(
            "training.checkpoint_activations=true: the model has no torch.nn.Sequential or ModuleList with "
            "blocks that could be recomputed: build it from blocks, or call torch.utils.checkpoint in the model"
        )
    for chain in chains:
        blocks = blocks_in(chain)
        for block in blocks:
            _replace_forward(block, partial(recomputed, block.forward))
        if not blocks and isinstance(chain, torch.nn.Sequential):
            layers = list(chain.children())
            in_parts = partial(_in_split_parts, split_inputs) if split_inputs else _in_parts
            _replace_forward(chain, partial(in_parts, layers, max(1, isqrt(len(layers)))))


def _in_parts(layers: list[torch.nn.Module], num_parts: int, x: torch.Tensor) -> Any:
    return checkpoint_sequential(layers, num_parts, x, use_reentrant=False)  # type: ignore[no-untyped-call]


def _in_split_parts(split_inputs: Callable[..., Any], layers: list[torch.nn.Module], num_parts: int, x: Any) -> Any:
    """The same parts as those of `checkpoint_sequential`, which does not recompute the last one."""
    length = len(layers) // num_parts
    last = length * (num_parts - 1)
    for start in range(0, last, length):
        x = split_inputs(partial(_in_turn, layers[start : start + length]), x)
    return _in_turn(layers[last:], x)


def _in_turn(layers: list[torch.nn.Module], x: Any) -> Any:
    for layer in layers:
        x = layer(x)
    return x


def _replace_forward(module: torch.nn.Module, forward: Any) -> None:
    """Set it as an attribute of this module only: its class, its parameters and their names do not change."""
    module.forward = forward
