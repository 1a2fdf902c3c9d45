"""`PromptBatches`: which prompts generate their texts together."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from math import inf
from typing import Any

import torch

from hpctrain.base.signatures import signature_of
from hpctrain.comm.available_memory import free_memory, left_by_ulimits

# More rows gain little, and a stop must wait for them.
_CPU_ROWS, _GPU_ROWS = 64, 256
# A pass reads all weights, which takes about as long as computing so many tokens.
_CPU_PASS_TOKENS, _GPU_PASS_TOKENS = 16, 256
_RECURRENT = re.compile("mamba|ssm|state_size|linear_attention|linear_key|lru_width")


@dataclass(frozen=True)
class PromptBatches:
    """Prompts of like length share a batch, as far as the memory allows.

    With the defaults, prompts keep their order, which `--embeddings` needs. They are one batch, unless padding would
    change a text.

    Attributes:
        rows: how many prompts a task should get at once.
        memory: the bytes that a batch may take.
        pass_tokens: the fixed cost of a forward pass, in tokens.
        safe_rows: the most in a batch of a model whose memory cannot be estimated.
    """

    rows: int = 0
    memory: float = inf
    pass_tokens: float = inf
    safe_rows: float = inf

    @classmethod
    def for_model(cls, model: torch.nn.Module, ranks_per_node: int, safe_rows: int) -> PromptBatches:
        """Return those that suit the device of a loaded model, and its free memory."""
        device = next(model.parameters()).device
        if device.type == "cuda":
            cached = torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)
            free = float(torch.cuda.mem_get_info(device)[0] + cached)
            rows, pass_tokens = _GPU_ROWS, _GPU_PASS_TOKENS
        else:
            free = min(free_memory() / ranks_per_node, left_by_ulimits())
            rows, pass_tokens = _CPU_ROWS, _CPU_PASS_TOKENS
        # Batches decide the rounding, so they should not follow each small change of the free memory.
        memory = 2 ** (int(min(free, 2**60)).bit_length() - 2)  # a quarter to a half
        return cls(max(rows, safe_rows), memory, pass_tokens, safe_rows)

    def split(self, model: Any, lengths: Sequence[int], new_tokens: int, longest_padded: float) -> Iterator[list[int]]:
        """Yield the numbers of the prompts in each batch. No prompt is padded to more than `longest_padded`."""
        if not self.rows:
            if max(lengths) <= longest_padded or min(lengths) == max(lengths):
                yield [*range(len(lengths))]
            else:
                yield from ([number] for number in range(len(lengths)))
            return
        waiting = sorted(range(len(lengths)), key=lambda number: -lengths[number])
        while waiting:
            width = lengths[waiting[0]]
            most = min(self._most_rows(model, width, new_tokens), len(waiting))
            size = 1
            while size + 1 <= most:
                padding = width - lengths[waiting[size]]
                if padding and width > longest_padded:
                    break
                if padding * (most - size) > self.pass_tokens * new_tokens:  # another batch costs less
                    break
                size += 1
            yield sorted(waiting[:size])
            del waiting[:size]

    def _most_rows(self, model: Any, width: int, new_tokens: int) -> float:
        config = model.config.get_text_config(decoder=True)
        is_known = all(_largest(config, name) for name in ("num_hidden_layers", "num_attention_heads", "hidden_size"))
        # Without their own kernels, recurrent layers take hundreds of megabytes for each prompt.
        if not is_known or _RECURRENT.search(" ".join(vars(config))):
            return self.safe_rows
        numbers = _numbers_of_row(model, config, width, new_tokens) * (model.generation_config.num_beams or 1)
        return self.memory / (numbers * max(int(model.dtype.itemsize), 4))


def _numbers_of_row(model: Any, config: Any, width: int, new_tokens: int) -> int:
    """Estimate what a prompt holds at most: its cache, one layer of its first pass, and its logits."""
    heads, hidden = _largest(config, "num_attention_heads"), _largest(config, "hidden_size")
    head_size = _largest(config, "qk_head_dim", "head_dim", "d_kv") or hidden // heads
    layers = _largest(config, "num_hidden_layers", "num_decoder_layers")
    cache = 2 * layers * (_largest(config, "num_key_value_heads") or heads) * head_size * (width + new_tokens)
    inner = max(_largest(config, "intermediate_size", "d_ff", "n_inner", "ffn_dim"), 4 * hidden)
    inner *= _largest(config, "num_experts_per_tok") or 1
    layer = width * (3 * inner + 8 * hidden) + 2 * heads * width**2
    logits = 4  # `generate` copies and processes those of the last position
    if not (model.config.is_encoder_decoder or "logits_to_keep" in signature_of(model.forward).parameters):
        logits += width
    return int(cache + layer + logits * config.vocab_size)


def _largest(config: Any, *names: str) -> int:
    """Return the largest of these entries, which may differ by layer; 0 if the config has none."""
    layers = config.per_layer_config if getattr(config, "is_heterogeneous", False) else [config]
    values: list[Any] = [getattr(layer, name, None) or 0 for layer in layers for name in names]
    return int(max(max(value) if isinstance(value, list | tuple) else value for value in values))
