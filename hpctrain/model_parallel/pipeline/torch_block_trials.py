"""Passes with example inputs that find the blocks of a user's module, and check them and the stages made of them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from hpctrain.assembly.divisible import Stage
from hpctrain.errors import ModelError
from hpctrain.model_parallel.pipeline.torch_blocks import ModuleBlocks, lists_blocks
from hpctrain.model_parallel.pipeline.torch_forward_blocks import ForwardBlocks
from hpctrain.model_parallel.pipeline.torch_keyed_draws import in_trial
from hpctrain.model_parallel.pipeline.torch_module_chunk import trial_passes
from hpctrain.model_parallel.pipeline.torch_stage_checks import (
    check_alone,
    forked_random,
    refuse_mixing,
    set_mode,
    tolerating_errors,
)
from hpctrain.nn.torch_dropout import key_dropout
from hpctrain.parallel.adapters.torch_precision import in_precision
from hpctrain.torch_support.tracing.torch_deferred_init import standing_in
from hpctrain.torch_support.tracing.torch_pytree import call_with, each_tensor, tensors_in
from hpctrain.torch_support.tracing.torch_snapshot import unchanged


def find_blocks(module: torch.nn.Module, inputs: Any, *, compare: bool) -> ModuleBlocks:
    """With example inputs, the module need not list them. Raises ModelError."""
    if lists_blocks(module):
        return ModuleBlocks(module)
    if not len(inputs):
        raise ModelError(
            f"a {type(module).__name__} does not define where it can be cut into stages: pass example inputs, "
            "distribute(..., example_inputs=(inputs[:2],)), or add a method such as def pipeline_blocks(self): "
            "return [self.embedding, *self.layers, self.head]"
        )
    with standing_in(module), trial_passes():
        return in_trial(lambda: ForwardBlocks(module, inputs, compare=compare))


def check_listed_blocks(
    module: torch.nn.Module, blocks: ModuleBlocks, inputs: Any, precision: str, *, same_bits: bool, compare: bool
) -> None:
    """Raise ModelError unless the blocks compute what the module does. Only a single input can show that.

    Without `compare` it makes no pass, but still refuses shared weights that `same_bits` rules out.
    """
    given = [*tensors_in(inputs)]
    if len(given) != 1:
        return
    if compare:
        with in_precision(module, precision), standing_in(module), trial_passes():
            in_trial(lambda: blocks.check(given[0], same_bits=same_bits))
    elif same_bits:
        blocks.check_shared_weights()


@torch.no_grad()
def check_samples_apart(module: torch.nn.Module, inputs: Any, precision: str) -> None:
    """Raise ModelError if a sample affects another by less than the other checks allow for rounding in 16 bits.

    Batches of one size take the same kernels, so the first sample should get the same bits beside any other. Only if
    it does not, as when experts get other numbers of tokens, a pass in float32 decides, if the model can make one.
    """

    def compute(samples: list[int]) -> Any:
        with unchanged(module), forked_random(inputs):
            set_mode(module, training=True)
            key_dropout(module, 0, torch.arange(len(samples)))
            return call_with(module, each_tensor(inputs, lambda x: x[samples] if x.dim() else x))

    with standing_in(module), trial_passes(), tolerating_errors():
        with in_precision(module, precision):
            pairs = zip(tensors_in(compute([0, -1])), tensors_in(compute([0, 0])), strict=True)
        if not all(torch.equal(first[:1], second[:1]) for first, second in pairs if first.dim()):
            in_trial(lambda: check_alone(module, compute([0, -1]), compute([0])))


def check_stage(blocks: ModuleBlocks, stage: Stage, chunks: Mapping[int, range], inputs: Any) -> None:
    """Raise ModelError if the stage, which has these `chunks` of the blocks, cannot compute its part."""
    if isinstance(blocks, ForwardBlocks):
        with trial_passes():
            blocks.try_out(stage.chunks, chunks)
    elif next(tensors_in(inputs), None) is None:
        for chunk in stage.chunks.values():
            refuse_mixing(chunk)
