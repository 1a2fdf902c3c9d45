"""The records of causal attention and of the layer before it. On the tensor axis each rank has some heads."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import gcd, prod

from hpctrain.errors import ModelError
from hpctrain.layout.parts import Part, Parts
from hpctrain.models.layers.branches import parts_by_name
from hpctrain.models.layers.builder import NnBuilder, TorchBuilder, TorchModule
from hpctrain.models.layers.linear import LinearSpec
from hpctrain.models.layers.spec import (
    LayerSpec,
    PositionSplit,
    PositionWiseSpec,
    Shape,
    TensorSplit,
)
from hpctrain.nn.attention import GPU_BAND, CausalAttention
from hpctrain.nn.features import Features, after_attention, require_features
from hpctrain.nn.module import Module
from hpctrain.nn.residual import SideBySide
from hpctrain.nn.tensor_axis import TensorAxis


@dataclass(frozen=True)
class QueryKeyValueSpec(PositionWiseSpec):
    """The input of `CausalAttentionSpec`, from vectors of `width`: fully connected.

    If there are as many heads of keys and values as of queries, it is one layer, else two: "query" and "key_value".
    `own`: this rank's outputs of each, if they are split.
    """

    width: int
    heads: int
    kv_heads: int
    own: tuple[Part, ...] = ()

    @property
    def _lengths(self) -> tuple[int, ...]:
        of_keys = self.width // self.heads * self.kv_heads
        return (3 * self.width,) if self.heads == self.kv_heads else (self.width, 2 * of_keys)

    @property
    def _linear(self) -> LinearSpec | dict[str, LinearSpec]:
        layers = [LinearSpec(self.width, length) for length in self._lengths]
        for index, outputs in enumerate(self.own):
            layers[index] = replace(layers[index], own=(Part.whole(self.width), outputs))
        return layers[0] if len(layers) == 1 else {"query": layers[0], "key_value": layers[1]}

    def build_nn(self, builder: NnBuilder) -> Module:
        if isinstance(linear := self._linear, LinearSpec):
            return builder.create(linear)
        return SideBySide(builder.xp, builder.create_each(linear))

    def build_torch(self, builder: TorchBuilder) -> TorchModule:
        from hpctrain.nn.torch_transformer import SideBySide

        linear = self._linear
        return builder.create(linear) if isinstance(linear, LinearSpec) else SideBySide(builder.create_each(linear))

    def multiplications(self, shape: Shape) -> float:
        return prod(shape) * sum(self._lengths)

    def size(self, shape: Shape, is_torch: bool) -> tuple[Shape, int]:
        return (shape[0], sum(self._lengths)), prod(shape)

    def parts(self) -> Mapping[str, Parts]:
        return linear.parts() if isinstance(linear := self._linear, LinearSpec) else parts_by_name(linear)

    def split_tensor(self, split: TensorSplit) -> tuple[LayerSpec, Features]:
        require_features(self.kind, split.given, None)
        size, rank = split.axis.size, split.axis.rank
        if size == 1:
            return self, None
        _, keys = _own_heads(self.heads, self.kv_heads, split.axis)
        own: tuple[Part, ...] = (Part.of(3 * self.width, size, rank, 3),)
        if self.heads != self.kv_heads:
            own = Part.of(self.width, size, rank), Part.of(self._lengths[1], size, rank, 2, keys.holders)
        return replace(self, own=own), Part.beside(own)

    def split_sequence(self, split: PositionSplit) -> LayerSpec:
        return self


@dataclass(frozen=True)
class CausalAttentionSpec(LayerSpec):
    """From queries, keys and values to (positions, width); it has no weights.

    Attributes:
        heads, kv_heads: of this rank.
        positions: those of each rank of the domain axis, which exchange them for heads; empty: this rank has all.
    """

    heads: int
    kv_heads: int
    positions: tuple[range, ...] = ()

    def build_nn(self, builder: NnBuilder) -> Module:
        if self.positions:
            from hpctrain.model_parallel.domain.nn_attention import DomainAttention, OwnHeads

            return DomainAttention(builder.xp, OwnHeads.of(builder.domain, self.positions, self.heads, self.kv_heads))
        return CausalAttention(builder.xp, self.heads, self.kv_heads)

    def build_torch(self, builder: TorchBuilder) -> TorchModule:
        from hpctrain.nn.torch_transformer import CausalAttention

        if self.positions:
            from hpctrain.model_parallel.domain.nn_attention import OwnHeads
            from hpctrain.model_parallel.domain.torch_layers import DomainAttention

            return DomainAttention(OwnHeads.of(builder.domain, self.positions, self.heads, self.kv_heads))
        return CausalAttention(self.heads, self.kv_heads)

    def multiplications(self, shape: Shape) -> float:
        return 2 * shape[0] * prod(self.size(shape, True)[0])  # by convention also the masked half

    def size(self, shape: Shape, is_torch: bool) -> tuple[Shape, int]:
        # `nn.attention` keeps the weights of one band of queries.
        pairs = 0 if is_torch else self.heads * shape[0] * min(shape[0], GPU_BAND)
        return (shape[0], shape[1] // (self.heads + 2 * self.kv_heads) * self.heads), prod(shape) + pairs

    def split_tensor(self, split: TensorSplit) -> tuple[LayerSpec, Features]:
        heads, kv_heads = _own_heads(self.heads, self.kv_heads, split.axis)
        tensor, domain = split.axis.size, len(self.positions)
        if heads.size < domain:
            on_each = f" on each of parallel.tensor={tensor}" * (tensor > 1)
            raise ModelError(
                f"parallel.domain={domain}: ranks exchange positions for attention heads, but there are only "
                f"{heads.size}{on_each}: use parallel.domain={heads.size} or less, or model.heads={domain * tensor} "
                "or more"
            )
        if split.given is None:
            return self, None
        output = after_attention(self.kind, split.given, heads, kv_heads)
        return replace(self, heads=heads.size, kv_heads=kv_heads.size), output

    def split_sequence(self, split: PositionSplit) -> LayerSpec:
        return self  # the layer before it has gathered all positions

    def split_domain_positions(self, split: PositionSplit) -> LayerSpec:
        return replace(self, positions=split.rows)


def _own_heads(heads: int, kv_heads: int, axis: TensorAxis) -> tuple[Part, Part]:
    """The heads of this rank, and the heads of keys and values that they use, which several ranks may have."""
    size, rank = axis.size, axis.rank
    if heads % size:
        raise ModelError(
            f"model.heads={heads} is not a multiple of parallel.tensor={size}: each rank must compute the same "
            f"number of complete heads. Use for example model.heads={heads // size * size or size}"
        )
    if kv_heads % size and size % kv_heads:
        raise ModelError(
            f"model.kv_heads={kv_heads} and parallel.tensor={size}: one of them must divide the other, so that "
            f"the heads of a rank use complete keys and values. Use model.kv_heads={gcd(kv_heads, size)}"
        )
    return Part.of(heads, size, rank), Part.of(kv_heads, size, rank, holders=max(size // kv_heads, 1))
