"""The layers of torch. Imported only if a torch model is built."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager

import torch

from hpctrain.layout.parts import Part
from hpctrain.nn.blocks import Stage
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.experts import ExpertAxis
from hpctrain.nn.image_norm import image_mean
from hpctrain.nn.layer_interface import Draw
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.nn.torch_adversarial import Adversarial
from hpctrain.nn.torch_dropout import KeyedDropout, MaskingNoise, Noise
from hpctrain.nn.torch_experts import Experts
from hpctrain.nn.torch_matmul import Linear
from hpctrain.nn.torch_operator import torch_axis
from hpctrain.nn.torch_recurrent import LSTM, RNN, ImageToSequence, LastPosition
from hpctrain.nn.torch_skip_init import WithoutInitialValues
from hpctrain.nn.torch_transformer import (
    GELU,
    Beside,
    CausalAttention,
    Positions,
    Residual,
    SequenceNorm,
    SideBySide,
)
from hpctrain.nn.torch_tree import TreeLSTM
from hpctrain.parallel.domain.nn_attention import OwnHeads
from hpctrain.parallel.domain.torch_layers import DomainAttention, DomainConv2d, DomainFlatten, ImageNorm
from hpctrain.parallel.tensor.torch_split_classes import SplitEmbedding
from hpctrain.parallel.tensor.torch_split_conv import SplitConv2d
from hpctrain.parallel.tensor.torch_split_linear import SplitLinear


class TorchLayers:
    """Implements `Library`; the state of torch's random generators is unchanged."""

    def __init__(
        self, dtype: torch.dtype, seed: int, domain: DomainAxis, axis: TensorAxis, experts: ExpertAxis
    ) -> None:
        """`axis`: the ranks that divide layers; `domain`: those that divide images; `experts`: those that divide
        experts.
        """
        self._dtype, self._seed = dtype, seed
        self._axis, self._domain, self._experts = torch_axis(axis), domain, experts

    def linear(self, in_features: int, out_features: int) -> torch.nn.Module:
        """Fully connected."""
        return _uninitialised(Linear(in_features, out_features, device="meta", dtype=self._dtype))

    def split_linear(self, inputs: Part, outputs: Part, gathers: bool) -> torch.nn.Module:
        """This rank's part of a fully connected layer."""
        return _uninitialised(SplitLinear(self._axis, inputs, outputs, gathers=gathers, dtype=self._dtype))

    def tied_linear(self, embedding: torch.nn.Module) -> torch.nn.Module:
        """Both layers have the same weight parameter."""
        assert isinstance(embedding, torch.nn.Embedding)
        num_tokens, width = embedding.weight.shape
        layer = Linear(width, num_tokens, bias=False, device="meta")
        layer.weight = embedding.weight
        return layer

    def split_embedding(self, tokens: Part, width: int) -> torch.nn.Module:
        """The vectors of some tokens."""
        layer = SplitEmbedding(self._axis, tokens, width, self._dtype)
        layer.weight.is_table = True  # type: ignore[attr-defined]
        return layer

    def split_tied_linear(self, embedding: torch.nn.Module, tokens: Part) -> torch.nn.Module:
        """Both layers have the same weight parameter."""
        assert isinstance(embedding, SplitEmbedding)
        inputs = Part.whole(embedding.embedding_dim)
        layer = SplitLinear(self._axis, inputs, tokens, gathers=False, dtype=self._dtype)
        layer.weight = embedding.weight
        layer.register_parameter("bias", None)
        return layer

    def conv(self, in_channels: int, out_channels: int, kernel_size: int) -> torch.nn.Module:
        """A convolution that keeps the size of the image."""
        padding = kernel_size // 2
        return _uninitialised(
            torch.nn.Conv2d(in_channels, out_channels, kernel_size, padding=padding, device="meta", dtype=self._dtype)
        )

    def domain_conv(self, in_channels: int, out_channels: int, kernel_size: int) -> torch.nn.Module:
        """A convolution for some rows."""
        return _uninitialised(DomainConv2d(self._domain, in_channels, out_channels, kernel_size, self._dtype))

    def split_conv(self, inputs: Part, outputs: Part, kernel_size: int) -> torch.nn.Module:
        """A convolution for some channels; a kernel of one pixel needs no neighbours."""
        domain = self._domain if kernel_size > 1 else DomainAxis()
        return _uninitialised(SplitConv2d(self._axis, domain, inputs, outputs, kernel_size, self._dtype))

    def max_pool(self, kernel_size: int) -> torch.nn.Module:
        """The maximum of each cell."""
        return torch.nn.MaxPool2d(kernel_size)

    def upsample(self, factor: int) -> torch.nn.Module:
        """Repeats pixels."""
        return torch.nn.Upsample(scale_factor=factor)

    def relu(self) -> torch.nn.Module:
        """max(x, 0)."""
        return torch.nn.ReLU()

    def add_channel(self, height: int, width: int) -> torch.nn.Module:
        """From (height, width) to (1, height, width)."""
        return torch.nn.Unflatten(1, (1, height))

    def image_norm(self, channels: int, height: int) -> torch.nn.Module:
        """For whole images."""
        return _uninitialised(torch.nn.GroupNorm(1, channels, device="meta", dtype=self._dtype))

    def domain_norm(self, channels: int, height: int) -> torch.nn.Module:
        """For some rows."""
        return _uninitialised(ImageNorm(channels, image_mean(channels, height, self._domain.sum), self._dtype))

    def split_norm(self, channels: Part, height: int) -> torch.nn.Module:
        """For some channels."""
        mean = image_mean(channels.length, height, lambda x: self._domain.sum(self._axis.sum(x)))
        return _uninitialised(ImageNorm(channels.size, mean, self._dtype))

    def flatten(self) -> torch.nn.Module:
        """From samples of any shape to one row for each sample."""
        return torch.nn.Flatten()

    def domain_flatten(self, rows: Sequence[range]) -> torch.nn.Module:
        """From some rows to some samples."""
        return DomainFlatten(self._domain, rows)

    def dropout(self, p: float, name: str) -> torch.nn.Module:
        """Keyed dropout."""
        return KeyedDropout(p, seed=self._seed, name=name)

    def split_dropout(self, p: float, name: str, features: Part) -> torch.nn.Module:
        """Keyed dropout of some features."""
        return KeyedDropout(p, seed=self._seed, name=name, number=features.number)

    def masking_noise(self, share: float, name: str) -> torch.nn.Module:
        """Keyed masking noise."""
        return MaskingNoise(share, seed=self._seed, name=name)

    def noise(self, size: int, name: str) -> torch.nn.Module:
        """Keyed noise."""
        return Noise(size, seed=self._seed, name=name)

    def adversarial(
        self,
        generator: Mapping[str, torch.nn.Module],
        discriminator: Mapping[str, torch.nn.Module],
        classifier: Mapping[str, torch.nn.Module],
        num_classes: int,
    ) -> torch.nn.Module:
        """A generative adversarial network."""
        one, other, judge = (torch.nn.Sequential(OrderedDict(its)) for its in (generator, discriminator, classifier))
        return Adversarial(one, other, judge, num_classes)

    def embedding(self, num_tokens: int, width: int) -> torch.nn.Module:
        """A vector for each token.

        Not created on the device "meta" like others, because torch would load its compiler.
        """
        vectors = torch.empty(num_tokens, width, dtype=self._dtype)
        layer: torch.nn.Module = torch.nn.Embedding.from_pretrained(vectors, freeze=False)  # type: ignore[no-untyped-call]
        layer.weight.is_table = True  # type: ignore[union-attr]
        return layer

    def positions(self, length: int, width: int, first: int = 0) -> torch.nn.Module:
        """Adds a vector for each position."""
        layer = Positions(length, width, self._dtype, first=first)
        layer.weight.is_table = True  # type: ignore[attr-defined]
        return layer

    def layer_norm(self, width: int) -> torch.nn.Module:
        """Layer normalisation."""
        return _uninitialised(torch.nn.LayerNorm(width, device="meta", dtype=self._dtype))

    def sequence_positions(self, positions: Part, width: int) -> torch.nn.Module:
        """Adds a vector for each of this rank's positions."""
        return self.positions(positions.size, width)

    def sequence_dropout(self, p: float, name: str, elements: Part) -> torch.nn.Module:
        """Keyed dropout of some positions."""
        return self.split_dropout(p, name, elements)

    def sequence_norm(self, width: int) -> torch.nn.Module:
        """Layer normalisation of some positions."""
        return _uninitialised(SequenceNorm(self._axis, width, self._dtype))

    def causal_attention(self, heads: int, kv_heads: int, positions: Sequence[range] = ()) -> torch.nn.Module:
        """Causal attention."""
        if positions:
            return DomainAttention(OwnHeads.of(self._domain, positions, heads, kv_heads))
        return CausalAttention(heads, kv_heads)

    def split_attention(self, heads: Part, kv_heads: Part, positions: Sequence[range] = ()) -> torch.nn.Module:
        """Causal attention for some heads."""
        return self.causal_attention(heads.size, kv_heads.size, positions)

    def query_key_value(self, width: int, heads: int, kv_heads: int) -> torch.nn.Module:
        """One or two fully connected layers."""
        if heads == kv_heads:
            return self.linear(width, 3 * width)
        shared = self.linear(width, 2 * width // heads * kv_heads)
        return self.side_by_side({"query": self.linear(width, width), "key_value": shared})

    def side_by_side(self, layers: Mapping[str, torch.nn.Module]) -> torch.nn.Module:
        """Several layers with the same input."""
        return SideBySide(OrderedDict(layers))

    def experts(self, width: int, num_experts: int, capacity: float) -> torch.nn.Module:
        """A mixture of experts."""
        return Experts(width, num_experts, capacity, self._dtype, self._experts)

    def rnn(self, in_features: int, width: int) -> torch.nn.Module:
        """Recurrent layer."""
        return _uninitialised(RNN(in_features, width, batch_first=True, device="meta", dtype=self._dtype))

    def lstm(self, in_features: int, width: int) -> torch.nn.Module:
        """Long short-term memory."""
        return _uninitialised(LSTM(in_features, width, batch_first=True, device="meta", dtype=self._dtype))

    def tree_lstm(self, num_kinds: int, width: int) -> torch.nn.Module:
        """Long short-term memory over trees."""
        return TreeLSTM(num_kinds, width, self._dtype)

    def rows(self) -> torch.nn.Module:
        """From images to sequences of rows."""
        return ImageToSequence()

    def last_position(self) -> torch.nn.Module:
        """Selects the last position."""
        return LastPosition()

    def gelu(self) -> torch.nn.Module:
        """GELU."""
        return GELU()

    def residual(self, branch: Mapping[str, torch.nn.Module]) -> torch.nn.Module:
        """x + branch(x)."""
        return Residual(OrderedDict(branch))

    def beside(self, branch: Mapping[str, torch.nn.Module]) -> torch.nn.Module:
        """Concatenates x and branch(x)."""
        return Beside(OrderedDict(branch))

    def creating(self) -> AbstractContextManager[object]:
        """Skips torch's own initialisation."""
        return WithoutInitialValues()

    @torch.no_grad()
    def assemble(self, layers: Mapping[str, torch.nn.Module], chunks: Mapping[int, Sequence[str]], draw: Draw) -> Stage:
        """The model and each chunk are an nn.Sequential."""
        model = torch.nn.Sequential(OrderedDict(layers))
        parameters = dict(model.named_parameters())
        for name, array in draw({name: tuple(parameter.shape) for name, parameter in parameters.items()}):
            parameters[name].copy_(torch.from_numpy(array))
        parts = {
            number: torch.nn.Sequential(OrderedDict((name, layers[name]) for name in names))
            for number, names in chunks.items()
        }
        return Stage(model, parts)


def _uninitialised(layer: torch.nn.Module) -> torch.nn.Module:
    """A layer created without memory, and so without random numbers, then allocated on the CPU.

    Does the same as `to_empty`, whose first call imports modules for a quarter of a second.
    """
    for name, parameter in list(layer.named_parameters()):
        setattr(layer, name, torch.nn.Parameter(torch.empty(parameter.shape, dtype=parameter.dtype)))
    return layer
