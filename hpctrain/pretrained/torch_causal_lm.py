"""The task `causal_lm`: a language model learns the next token of texts, or of the answers in chats."""

from __future__ import annotations

from collections.abc import Mapping
from math import exp, inf
from typing import Any

import torch
from torch.nn.utils.rnn import pad_sequence

from hpctrain.pretrained.torch_causal_records import CausalRecords
from hpctrain.pretrained.torch_generate import MAX_NEW_TOKENS, end_tokens, generate
from hpctrain.pretrained.torch_token_loss import token_losses


class CausalLM(CausalRecords):
    """Its batches are the model's arguments and the next tokens, which are negative where none is predicted."""

    max_new_tokens = MAX_NEW_TOKENS

    def collate(self, samples: list[Any]) -> Any:
        """Padded on the right, which no real token of a causal model sees: so it needs no mask."""
        tokens = pad_sequence(samples, batch_first=True, padding_value=~0)
        return {"input_ids": torch.where(tokens < 0, ~tokens, tokens)[:, :-1].contiguous()}, tokens[:, 1:]

    def loss(self, outputs: Any, batch: Any) -> torch.Tensor:
        """The sum over the tokens of each sample."""
        return token_losses(outputs["logits"], batch[1]).sum(1)

    def weights(self, batch: Any) -> torch.Tensor:
        """The number of these tokens."""
        counts: torch.Tensor = (batch[1] >= 0).sum(1)
        return counts

    def derived_metrics(self, means: Mapping[str, float]) -> dict[str, float]:
        """Perplexity."""
        return {"perplexity": inf if means["loss"] > 700 else exp(means["loss"])}

    def prediction_step(self, model: torch.nn.Module, batch: Any) -> Any:
        """The most probable continuation of each prompt."""
        return generate(
            model, self.preprocessor, batch, end_tokens(self.preprocessor, self.folder), self.max_new_tokens
        )
