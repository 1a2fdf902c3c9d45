"""A GPT with the architecture of nanoGPT's CPU run: no biases, no dropout, and a head tied to the embedding.

Its layers are created and initialised in the same order as there, so the same seed gives the same weights.
"""

from __future__ import annotations

import math

import torch
from torch import nn
from torch.nn.functional import gelu, scaled_dot_product_attention

LAYERS = 4
HEADS = 4
WIDTH = 128
CONTEXT = 64


class Block(nn.Module):
    """Causal attention and an MLP, each after a norm."""

    def __init__(self) -> None:
        super().__init__()
        self.attention_norm = nn.LayerNorm(WIDTH, bias=False)
        self.query_key_value = nn.Linear(WIDTH, 3 * WIDTH, bias=False)
        self.attention_out = nn.Linear(WIDTH, WIDTH, bias=False)
        self.mlp_norm = nn.LayerNorm(WIDTH, bias=False)
        self.mlp_in = nn.Linear(WIDTH, 4 * WIDTH, bias=False)
        self.mlp_out = nn.Linear(4 * WIDTH, WIDTH, bias=False)

    def forward(self, stream: torch.Tensor) -> torch.Tensor:
        """From (samples, positions, width) to the same shape."""
        packed = self.query_key_value(self.attention_norm(stream)).unflatten(-1, (3, HEADS, -1))
        query, key, value = packed.permute(2, 0, 3, 1, 4)
        mixed = scaled_dot_product_attention(query, key, value, is_causal=True)
        stream = stream + self.attention_out(mixed.transpose(1, 2).flatten(2))
        return stream + self.mlp_out(gelu(self.mlp_in(self.mlp_norm(stream))))


class CharacterGPT(nn.Module):
    """Predicts the next character at each of `CONTEXT` positions."""

    def __init__(self, num_characters: int) -> None:
        super().__init__()
        self.characters = nn.Embedding(num_characters, WIDTH)
        self.positions = nn.Embedding(CONTEXT, WIDTH)
        self.blocks = nn.Sequential(*(Block() for _ in range(LAYERS)))
        self.norm = nn.LayerNorm(WIDTH, bias=False)
        self.head = nn.Linear(WIDTH, num_characters, bias=False)
        self.characters.weight = self.head.weight
        for layer in self.modules():
            if isinstance(layer, nn.Linear | nn.Embedding):
                nn.init.normal_(layer.weight, std=0.02)
        for block in self.blocks:
            for layer in (block.attention_out, block.mlp_out):
                nn.init.normal_(layer.weight, std=0.02 / math.sqrt(2 * LAYERS))

    def forward(self, text: torch.Tensor) -> torch.Tensor:
        """From (samples, CONTEXT) characters to their logits."""
        return self.head(self.norm(self.blocks(self.characters(text) + self.positions.weight)))
