"""Attention within each of the records that lie end to end in one row, through the registries of transformers.

Its own way is a square mask over the whole row, whose cost is quadratic in the tokens of a rank. Here each record gets
the mask and the attention that it would get alone, also with a sliding window.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

import torch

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
    parts = [tensor.split(attention_mask.lengths, dim=2) for tensor in (query, key, value)]
    records = zip(*parts, attention_mask.masks, strict=True)
    return torch.cat([sdpa_attention_forward(layer, *record, *others, **options)[0] for record in records], dim=1), None
