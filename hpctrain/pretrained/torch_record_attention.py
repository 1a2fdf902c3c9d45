"""Attention within each of the records that lie end to end in one row, through the registries of transformers.

Its own way is a square mask over the whole row, whose cost is quadratic in the tokens of a rank. Here each record gets
the mask and the attention that it would get alone, also with a sliding window.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from copy import copy
from dataclasses import dataclass
from typing import Any

import torch

from hpctrain.model_parallel.domain.torch_positions import by_head

BY_RECORD = "sdpa_by_record"
"""The name of this implementation. Outside of `attending_within` it is "sdpa"."""

_LENGTHS: ContextVar[Sequence[int]] = ContextVar("lengths of the records in the row", default=())


@dataclass(frozen=True)
class _RecordMasks:
    """Layers get it as their mask, so they also have it when they compute their activations again."""

    lengths: Sequence[int]
    masks: Sequence[torch.Tensor | None]


def register_attention() -> None:
    """Let models choose `BY_RECORD`."""
    from transformers import AttentionInterface, AttentionMaskInterface

    AttentionInterface.register(BY_RECORD, _attention)
    AttentionMaskInterface.register(BY_RECORD, _masks)


@contextmanager
def attending_within(lengths: Sequence[int]) -> Iterator[None]:
    """Context for the forward pass of one row that has records of these lengths."""
    token = _LENGTHS.set(lengths)
    try:
        yield
    finally:
        _LENGTHS.reset(token)


def _masks(**options: Any) -> Any:
    from transformers.masking_utils import sdpa_mask

    lengths = _LENGTHS.get()
    if not lengths:
        return sdpa_mask(**options)
    masks = []
    for length in lengths:
        alone = {**options, "attention_mask": None, "q_length": length, "kv_length": length}
        if "cache_position" in options:  # transformers 4 has it in place of q_length
            alone["cache_position"] = options["cache_position"][:length]
        masks.append(sdpa_mask(**alone))
    return _RecordMasks(lengths, masks)


def _attention(layer: Any, query: Any, key: Any, value: Any, attention_mask: Any, *others: Any, **options: Any) -> Any:
    from transformers.integrations.sdpa_attention import sdpa_attention_forward

    if not isinstance(attention_mask, _RecordMasks):
        return sdpa_attention_forward(layer, query, key, value, attention_mask, *others, **options)
    groups = query.shape[1] // key.shape[1]

    def attend(*tensors: torch.Tensor) -> torch.Tensor:
        module = layer
        if tensors[0].shape[1] != groups * tensors[1].shape[1]:  # several ranks of `domain` share a head of keys
            module = copy(layer)
            module.num_key_value_groups = tensors[0].shape[1] // tensors[1].shape[1]
        parts = [tensor.split(attention_mask.lengths, dim=2) for tensor in tensors]  # type: ignore[no-untyped-call]
        records = zip(*parts, attention_mask.masks, strict=True)
        results = [sdpa_attention_forward(module, *record, *others, **options)[0] for record in records]
        return torch.cat(results, dim=1).transpose(1, 2)

    needs_all_heads = others or options.get("dropout") or options.get("position_bias") is not None
    result = attend(query, key, value) if needs_all_heads else by_head(attend, query, key, value)
    return result.transpose(1, 2).contiguous(), None
