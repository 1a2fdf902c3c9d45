"""Finds the levers that leave the loss of a model unchanged: compares with its own forward pass on a short batch."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

import torch

from hpctrain.errors import is_out_of_memory
from hpctrain.model_parallel.pipeline.torch_stage_checks import are_alike, forked_random, random_state, rounding_in
from hpctrain.nn.torch_dropout import key_dropout, unkey_dropout
from hpctrain.pretrained.torch_lever_pass import LOSSES, call_unpadded, sample_losses
from hpctrain.pretrained.torch_record_attention import BY_RECORD, noting_forms, register_attention
from hpctrain.pretrained.torch_row_attention import AttentionForm, is_one_call_right
from hpctrain.pretrained.torch_token_loss import token_losses
from hpctrain.torch_support.tracing.torch_snapshot import unchanged
from hpctrain.train.tasks.torch_task_engine import upcast

_ROUNDING = 1e-4
_MIXED = {"bf16_mixed": torch.bfloat16, "fp16_mixed": torch.float16}


def attend_by_record(model: Any, name: str = BY_RECORD) -> None:
    """Choose the attention that the lever "unpadded" needs, or another one."""
    register_attention()
    model.config.get_text_config()._attn_implementation = name


def failing_levers(
    model: Any, batch: Any, levers: Collection[str], precision: str, *, has_stages: bool
) -> dict[str, str]:
    """Return why each of these levers that the model does not permit is off. The model is in evaluation mode."""
    arguments, targets, layout = batch
    tokens = arguments["input_ids"]
    config = model.config.get_text_config()
    logits = model(input_ids=tokens)["logits"]
    has_16_bits = any(weight.itemsize == 2 for weight in model.parameters())
    rounding = rounding_in(model) if has_16_bits else _ROUNDING
    forms: set[AttentionForm] = set()

    def is_same_unpadded() -> bool:
        attend_by_record(model)
        try:
            with noting_forms(forms):
                row = call_unpadded(model, tokens, layout)["logits"][0]
        finally:
            attend_by_record(model, "sdpa")
        return are_alike(row, logits.flatten(0, 1)[layout.places], rounding)

    def is_kernel_right() -> bool:
        return all(is_one_call_right(form, _MIXED.get(precision, model.dtype), tokens.device) for form in forms)

    def is_same_labelled() -> bool:
        losses = sample_losses(model, tokens, layout, ["labelled"])[LOSSES]
        return are_alike(losses, token_losses(upcast(logits), targets).sum(1), rounding)

    def are_logits_of_head() -> bool:
        large = 1000 + logits  # a soft cap hardly changes small ones
        with model.get_output_embeddings().register_forward_hook(lambda *_: large.clone()):
            return torch.equal(model(input_ids=tokens)["logits"], large)

    reasons = {}
    if "unpadded" in levers:
        if config._attn_implementation != "sdpa":
            reasons["unpadded"] = f"the model's attention is {config._attn_implementation}"
        elif getattr(config, "attn_temperature_tuning", False):  # it would only show after thousands of tokens
            reasons["unpadded"] = "the model scales attention by the place in the row"
        elif has_stages and _draws_without_keys(model, tokens):
            reasons["unpadded"] = "stages need the samples apart for the model's random numbers"
        elif not _holds(is_same_unpadded):
            reasons["unpadded"] = "the model does not keep the records of a row apart"
        elif not _holds(is_kernel_right):
            reasons["unpadded"] = "torch's varlen_attn fails its trial on this GPU"
    if "labelled" in levers and not _holds(is_same_labelled):
        reasons["labelled"] = "the model's head needs all positions"
    if "chunked" in levers and not _holds(are_logits_of_head):
        reasons["chunked"] = "the model changes the logits of its head"
    return reasons


def _holds(trial: Callable[[], bool]) -> bool:
    try:
        return trial()
    except Exception as error:  # a model may raise anything for inputs that it was not written for
        if is_out_of_memory(error):
            raise
        return False


def _draws_without_keys(model: Any, tokens: torch.Tensor) -> bool:
    """Whether training draws other random numbers than those of `torch.nn.Dropout`."""
    key_dropout(model, 0, torch.arange(len(tokens)))
    try:
        with forked_random(tokens), unchanged(model):
            before = random_state(tokens)
            model.train()(input_ids=tokens)
            return not torch.equal(before, random_state(tokens))
    finally:
        unkey_dropout(model.eval())
