"""Attention within each of the records that lie end to end in one row, through the registries of transformers.

Its own way is a square mask over the whole row, whose cost is quadratic in the tokens of a rank. Here each record gets
the mask and the attention that it would get alone, also with a sliding window. That takes one call for the row where
torch has one, and otherwise one for each record.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from copy import copy
from functools import cached_property
from typing import Any

import torch

from hpctrain.model_parallel.domain.torch_positions import by_head, num_ranks
from hpctrain.pretrained.torch_row_attention import AttentionForm, attend_in_one_call
from hpctrain.pretrained.torch_token_layout import TokenLayout
from hpctrain.torch_support.torch_attention_backends import without_attention_plans

BY_RECORD = "sdpa_by_record"
"""The name of this implementation. Outside of `attending_within` it is "sdpa"."""

_LAYOUT: ContextVar[TokenLayout | None] = ContextVar("layout of the row", default=None)
_FORMS: ContextVar[set[AttentionForm] | None] = ContextVar("forms of attention", default=None)


class _RecordMasks:
    """Layers get it as their mask, so they also have it when they compute their activations again.

    Attributes:
        window: the size of the sliding window or of the chunks, if a record is longer.
        has_window: whether the layer has one, however long the records are.
        is_causal: whether a token sees exactly itself and the earlier ones of its record, within a sliding `window`.
    """

    def __init__(self, layout: TokenLayout, options: dict[str, Any]) -> None:
        """`options`: the arguments of `sdpa_mask` for the whole row."""
        self.layout = layout
        self._options = options
        size, config = options.get("local_size"), options.get("config")
        self.has_window = bool(size)
        self.window: int | None = size if size and size < max(layout.record_lengths) else None
        slides = size == getattr(config, "sliding_window", None) and not getattr(config, "attention_chunk_size", None)
        # transformers forbids the skip if a model adds a pattern of its own.
        self.is_causal = bool(options.get("allow_is_causal_skip")) and (self.window is None or slides)

    @cached_property
    def masks(self) -> list[torch.Tensor | None]:
        """The mask of each record. One call for the row needs none."""
        from transformers.masking_utils import sdpa_mask

        masks = []
        for length in self.layout.record_lengths:
            alone: dict[str, Any] = {**self._options, "attention_mask": None, "q_length": length, "kv_length": length}
            if "cache_position" in alone:  # transformers 4 has it in place of q_length
                alone["cache_position"] = alone["cache_position"][:length]
            masks.append(sdpa_mask(**alone))
        return masks


def register_attention() -> None:
    """Let models choose `BY_RECORD`."""
    from transformers import AttentionInterface, AttentionMaskInterface

    AttentionInterface.register(BY_RECORD, _attention)
    AttentionMaskInterface.register(BY_RECORD, _masks)


@contextmanager
def attending_within(layout: TokenLayout) -> Iterator[None]:
    """Context for the forward pass of the row of this layout."""
    token = _LAYOUT.set(layout)
    try:
        yield
    finally:
        _LAYOUT.reset(token)


@contextmanager
def noting_forms(forms: set[AttentionForm]) -> Iterator[None]:
    """Context in which each layer that may use the one call for a row adds its form."""
    token = _FORMS.set(forms)
    try:
        yield
    finally:
        _FORMS.reset(token)


def _masks(**options: Any) -> Any:
    from transformers.masking_utils import sdpa_mask

    layout = _LAYOUT.get()
    return sdpa_mask(**options) if layout is None else _RecordMasks(layout, options)


def _attention(layer: Any, query: Any, key: Any, value: Any, attention_mask: Any, *others: Any, **options: Any) -> Any:
    from transformers.integrations.sdpa_attention import sdpa_attention_forward

    if not isinstance(attention_mask, _RecordMasks):
        return sdpa_attention_forward(layer, query, key, value, attention_mask, *others, **options)
    groups = query.shape[1] // key.shape[1]
    needs_all_heads = others or options.get("dropout") or options.get("position_bias") is not None
    is_causal = options.get("is_causal")
    if is_causal is None:
        is_causal = getattr(layer, "is_causal", True)
    is_plain = is_causal and attention_mask.is_causal and not needs_all_heads
    if is_plain and (forms := _FORMS.get()) is not None:
        sizes = tuple((tensor.shape[1], tensor.shape[3]) for tensor in (query, key, value))
        forms.add(AttentionForm(sizes, options.get("scaling"), attention_mask.has_window))

    def attend(query: Any, key: Any, value: Any) -> torch.Tensor:
        layout = attention_mask.layout
        if is_plain and num_ranks() == 1:  # the one call cannot take positions that are divided among ranks
            row = attend_in_one_call(
                query, key, value, layout, scale=options.get("scaling"), window=attention_mask.window
            )
            if row is not None:
                return row
        module = layer
        if query.shape[1] != groups * key.shape[1]:  # several ranks of `domain` share a head of keys
            module = copy(layer)
            module.num_key_value_groups = query.shape[1] // key.shape[1]
        parts = [tensor.split(layout.record_lengths, dim=2) for tensor in (query, key, value)]
        records = zip(*parts, attention_mask.masks, strict=True)
        results = [sdpa_attention_forward(module, *record, *others, **options)[0] for record in records]
        return torch.cat(results, dim=1).transpose(1, 2)

    # The strides of a record change with the length of its row, and newer torch may give the one call to cuDNN too.
    with without_attention_plans():
        result = attend(query, key, value) if needs_all_heads else by_head(attend, query, key, value)
    return result.transpose(1, 2).contiguous(), None
