"""Activation checkpointing: keep the inputs of each block, and compute the other activations again in backward.

A chain of n layers keeps n activations; divided into blocks it keeps one for each block, and those inside one block
while they are computed again. It costs about one more forward pass.

Chen, Xu, Zhang and Guestrin, "Training deep nets with sublinear memory cost", 2016, arXiv:1604.06174, section 4.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from math import isqrt
from typing import Any

import torch
from torch.utils.checkpoint import checkpoint

from hpctrain.errors import ModelError
from hpctrain.parallel.torch_recomputed_call import RecomputedForward
from hpctrain.torch_support.torch_layer_kinds import NormBase
from hpctrain.torch_support.torch_model_blocks import BlockUse, blocks_in, blocks_of, called_modules

_CHAINS = torch.nn.Sequential, torch.nn.ModuleList
_FEWEST_REPEATS = 3  # of blocks of one class that make a stack
_SECTION_SHARE = 1 / 4  # of all layers; weights would differ between the ranks of a replica


def recompute_activations(model: torch.nn.Module, split_inputs: Callable[..., Any] | None = None) -> ExitStack:
    """Make the blocks of `model` compute their activations again in backward. The results are bitwise identical.

    Blocks are the children, with layers of their own, of its outermost nn.Sequential and nn.ModuleList. A chain of
    plain layers has no such children, and is divided into about sqrt(n) parts. Keyed dropout drops the same elements
    the second time, and so do torch's own random layers. `split_inputs`: a `SplitBlockInputs`, which replaces torch's
    `checkpoint`. Returns a context whose end undoes it all.

    Raises ModelError for a model without any such chain, and for one whose layers keep running statistics, because
    these would count each batch twice.
    """
    own_blocks = [*getattr(model, "own_blocks", dict)().values()]  # of a `ModuleChunk`
    inside = (layer for part in own_blocks or [model] for layer in part.modules())
    if any(isinstance(module, NormBase) and module.track_running_stats for module in inside):
        raise ModelError(
            "training.checkpoint_activations=true: a layer such as BatchNorm would count each batch twice in "
            "its running mean: use GroupNorm or LayerNorm instead, or checkpoint_activations=false"
        )
    chains = [] if own_blocks else [*_chains(model)]
    if not (own_blocks or chains):
        raise ModelError(
            "training.checkpoint_activations=true: the model has no torch.nn.Sequential or ModuleList with "
            "blocks that could be recomputed: build it from blocks, or call torch.utils.checkpoint in the model"
        )
    use, undo = BlockUse("checkpoint_activations", own_blocks or [model]), ExitStack()
    recomputed = partial(RecomputedForward, checkpoint=split_inputs or keep_whole, use=use)
    most_layers = _SECTION_SHARE * len([*model.modules()])
    blocks = [block for chain in chains for block in _blocks(chain, most_layers)]
    for block in dict.fromkeys(called_modules(own_blocks or blocks)):
        if next(block.children(), None) is not None:
            _replace_forward(block, recomputed(block.forward, [*block.modules()]), undo)
    for chain in dict.fromkeys(chains):
        if type(chain).forward is torch.nn.Sequential.forward and not blocks_in(chain):
            _replace_forward(chain, partial(_in_turn, _parts([*chain._modules.values()], recomputed)), undo)
    return undo


def keep_whole(forward: Callable[..., Any], /, *args: Any) -> Any:
    """Return `forward(*args)`, and keep only `args` for the backward pass."""
    return checkpoint(forward, *args, use_reentrant=False)


def _chains(module: torch.nn.Module) -> Iterator[torch.nn.Module]:
    """The outermost ones. Blocks may also be in a ModuleDict or in attributes."""
    if isinstance(module, _CHAINS) or (_is_stack(module) and not blocks_of(module)):
        yield module
    else:
        for child in module.children():
            yield from _chains(child)


def _is_stack(module: torch.nn.Module) -> bool:
    return any(number >= _FEWEST_REPEATS for number in Counter(map(type, blocks_in(module))).values())


def _blocks(parent: torch.nn.Module, most_layers: float) -> Iterator[torch.nn.Module]:
    """Large sections, as in `Sequential(encoder, decoder)`, give way to their blocks: whole, they save little."""
    for block in called_modules(parent.children()):
        layers = [*block.modules()]
        containers = (layer for layer in layers if type(layer) in (*_CHAINS, torch.nn.ModuleDict))
        if len(layers) > most_layers and any(map(_is_stack, containers)):
            yield from _blocks(block, most_layers)
        else:
            yield block


def _parts(layers: list[Any], recomputed: Callable[..., Any]) -> list[Callable[..., Any]]:
    """The last part is not recomputed, because the backward pass needs it at once."""
    num_parts, parts, start = isqrt(len(layers)), [], 0
    for number in range(1, num_parts):
        stop = number * (len(layers) // num_parts)
        while stop < len(layers) and getattr(layers[stop], "inplace", False):  # it would change the next part's input
            stop += 1
        parts.append(recomputed(partial(_in_turn, layers[start:stop]), layers[start:stop]))
        start = stop
    return [*parts, *layers[start:]]


def _in_turn(layers: Sequence[Callable[..., Any]], input: Any) -> Any:
    for layer in layers:
        input = layer(input)
    return input


def _replace_forward(module: torch.nn.Module, forward: Any, undo: ExitStack) -> None:
    """Set it as an attribute of this module only: its class, its parameters and their names do not change."""
    if "forward" in vars(module):
        undo.callback(setattr, module, "forward", module.forward)
    else:
        undo.callback(delattr, module, "forward")
    module.forward = forward
