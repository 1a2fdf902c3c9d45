"""The records of the vectors of tokens and positions, and of the head that is tied to those of tokens."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import prod

from hpctrain.layout.parts import Part, Parts
from hpctrain.models.layers.builder import NnBuilder, TorchBuilder, TorchModule
from hpctrain.models.layers.spec import (
    LayerSpec,
    PositionSplit,
    PositionWiseSpec,
    Shape,
    TensorSplit,
)
from hpctrain.nn.embedding import Embedding, Positions, SplitEmbedding
from hpctrain.nn.features import Features, require_features
from hpctrain.nn.linear import Linear
from hpctrain.nn.module import Module


@dataclass(frozen=True)
class EmbeddingSpec(PositionWiseSpec):
    """From tokens (positions,) to vectors (positions, width).

    On the tensor axis each rank has the vectors of its `own` tokens, and the outputs are summed.
    """

    num_tokens: int
    width: int
    own: Part | None = None

    def build_nn(self, builder: NnBuilder) -> Module:
        if self.own:
            return SplitEmbedding(builder.xp, builder.tensor, self.own, self.width, builder.dtype)
        return Embedding(builder.xp, self.num_tokens, self.width, builder.dtype)

    def build_torch(self, builder: TorchBuilder) -> TorchModule:
        import torch

        if self.own:
            from hpctrain.model_parallel.tensor.torch_split_classes import SplitEmbedding

            return SplitEmbedding(builder.tensor, self.own, self.width, builder.dtype)
        return torch.nn.Embedding(self.num_tokens, self.width, dtype=builder.dtype)

    def size(self, shape: Shape, is_torch: bool) -> tuple[Shape, int]:
        return (*shape, self.width), 0

    def parts(self) -> Mapping[str, Parts]:
        return {"weight": (self.own, Part.whole(self.width))} if self.own else {}

    def split_tensor(self, split: TensorSplit) -> tuple[LayerSpec, Features]:
        require_features(self.kind, split.given, None)
        return replace(self, own=split.part_of(self.num_tokens)), None

    def split_sequence(self, split: PositionSplit) -> LayerSpec:
        return self


@dataclass(frozen=True)
class TiedLinearSpec(PositionWiseSpec):
    """Fully connected from vectors to tokens, without a bias. It uses the weights of the embedding in block 0.

    On the tensor axis each rank computes the logits of the tokens whose vectors it has, its `own`.
    """

    width: int
    num_tokens: int
    own: Part | None = None

    def build_nn(self, builder: NnBuilder) -> Module:
        xp, embedding = builder.xp, builder.block(0)
        assert isinstance(embedding, Embedding)
        if self.own:
            from hpctrain.model_parallel.tensor.nn_split_linear import SplitLinear

            parts = Part.whole(self.width), self.own
            return SplitLinear(xp, builder.tensor, *parts, gathers=False, dtype=builder.dtype, weight=embedding.weight)
        layer = Linear(xp, self.width, self.num_tokens, builder.dtype, bias=False)
        layer.weight = embedding.weight
        return layer

    def build_torch(self, builder: TorchBuilder) -> TorchModule:
        from hpctrain.nn.torch_matmul import Linear

        layer = Linear(self.width, self.own.size if self.own else self.num_tokens, bias=False, device="meta")
        layer.weight = builder.block(0).get_parameter("weight")
        if self.own:
            from hpctrain.model_parallel.tensor.torch_split_linear import SplitLinear

            SplitLinear.take(layer, builder.tensor, Part.whole(self.width), self.own, gathers=False)
        return layer

    def multiplications(self, shape: Shape) -> float:
        return prod(shape) * self.num_tokens

    def size(self, shape: Shape, is_torch: bool) -> tuple[Shape, int]:
        return (*shape[:-1], self.num_tokens), prod(shape)

    def split_tensor(self, split: TensorSplit) -> tuple[LayerSpec, Features]:
        require_features(self.kind, split.given, None)
        tokens = split.part_of(self.num_tokens)
        return replace(self, own=tokens), tokens

    def split_sequence(self, split: PositionSplit) -> LayerSpec:
        return self


@dataclass(frozen=True)
class PositionsSpec(LayerSpec):
    """Adds a learned vector to each of at most `length` positions.

    Attributes:
        own: the positions whose vectors this rank has, with sequence parallelism.
        first: the first position of this rank on the domain axis, where each rank has all vectors.
    """

    length: int
    width: int
    own: Part | None = None
    first: int = 0

    def build_nn(self, builder: NnBuilder) -> Module:
        length = self.own.size if self.own else self.length
        return Positions(builder.xp, length, self.width, builder.dtype, first=self.first)

    def build_torch(self, builder: TorchBuilder) -> TorchModule:
        from hpctrain.nn.torch_transformer import Positions

        return Positions(self.own.size if self.own else self.length, self.width, builder.dtype, first=self.first)

    def parts(self) -> Mapping[str, Parts]:
        return {"weight": (self.own, Part.whole(self.width))} if self.own else {}

    def split_sequence(self, split: PositionSplit) -> LayerSpec:
        return replace(self, own=split.part)

    def split_domain_positions(self, split: PositionSplit) -> LayerSpec:
        return replace(self, first=split.own.start)
