"""The layers of `hpctrain.nn`, for NumPy and CuPy."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext

from hpctrain.layout.parts import Part
from hpctrain.nn.activation import GELU, ReLU
from hpctrain.nn.adversarial import Adversarial
from hpctrain.nn.attention import CausalAttention
from hpctrain.nn.blocks import Stage
from hpctrain.nn.conv import Conv2d
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.dropout import Dropout, MaskingNoise, Noise
from hpctrain.nn.embedding import Embedding, Positions, SplitEmbedding
from hpctrain.nn.experts import ExpertAxis, Experts
from hpctrain.nn.image_norm import ImageNorm, image_mean
from hpctrain.nn.layer_interface import Draw
from hpctrain.nn.layer_norm import LayerNorm, SequenceNorm
from hpctrain.nn.linear import Linear
from hpctrain.nn.module import ArrayModule, Module
from hpctrain.nn.pool import MaxPool2d, Upsample2d
from hpctrain.nn.recurrent import LSTM, RNN
from hpctrain.nn.reshape import Flatten, ImageToSequence, LastPosition, Reshape
from hpctrain.nn.residual import Beside, Residual, SideBySide
from hpctrain.nn.sequential import Sequential
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.nn.tree import TreeLSTM
from hpctrain.parallel.domain.nn_attention import DomainAttention, OwnHeads
from hpctrain.parallel.domain.nn_layers import DomainConv2d, DomainFlatten
from hpctrain.parallel.tensor.nn_split_conv import SplitConv2d
from hpctrain.parallel.tensor.nn_split_linear import SplitLinear


class NnLayers:
    """Implements `Library`."""

    def __init__(
        self, xp: ArrayModule, dtype: str, seed: int, domain: DomainAxis, axis: TensorAxis, experts: ExpertAxis
    ) -> None:
        """`axis`: the ranks that divide layers; `domain`: those that divide images; `experts`: those that divide
        experts.
        """
        self._xp, self._dtype, self._seed = xp, dtype, seed
        self._axis, self._domain, self._experts = axis, domain, experts

    def linear(self, in_features: int, out_features: int) -> Module:
        """Fully connected."""
        return Linear(self._xp, in_features, out_features, self._dtype)

    def split_linear(self, inputs: Part, outputs: Part, gathers: bool) -> Module:
        """This rank's part of a fully connected layer."""
        return SplitLinear(self._xp, self._axis, inputs, outputs, gathers=gathers, dtype=self._dtype)

    def tied_linear(self, embedding: Module) -> Module:
        """Both layers have the same weight parameter."""
        assert isinstance(embedding, Embedding)
        num_tokens, width = embedding.weight.value.shape
        layer = Linear(self._xp, width, num_tokens, self._dtype, bias=False)
        layer.weight = embedding.weight
        return layer

    def split_embedding(self, tokens: Part, width: int) -> Module:
        """The vectors of some tokens."""
        return SplitEmbedding(self._xp, self._axis, tokens, width, self._dtype)

    def split_tied_linear(self, embedding: Module, tokens: Part) -> Module:
        """Both layers have the same weight parameter."""
        assert isinstance(embedding, SplitEmbedding)
        weight, inputs = embedding.weight, Part.whole(embedding.weight.value.shape[1])
        return SplitLinear(self._xp, self._axis, inputs, tokens, gathers=False, dtype=self._dtype, weight=weight)

    def conv(self, in_channels: int, out_channels: int, kernel_size: int) -> Module:
        """A convolution that keeps the size of the image."""
        return Conv2d(self._xp, in_channels, out_channels, kernel_size, padding=kernel_size // 2, dtype=self._dtype)

    def domain_conv(self, in_channels: int, out_channels: int, kernel_size: int) -> Module:
        """A convolution for some rows."""
        return DomainConv2d(self._xp, self._domain, in_channels, out_channels, kernel_size, self._dtype)

    def split_conv(self, inputs: Part, outputs: Part, kernel_size: int) -> Module:
        """A convolution for some channels; a kernel of one pixel needs no neighbours."""
        sizes = inputs.size, outputs.size, kernel_size
        if self._domain.size > 1 and kernel_size > 1:
            product: Module = DomainConv2d(self._xp, self._domain, *sizes, self._dtype, bias=False)
        else:
            product = Conv2d(self._xp, *sizes, padding=kernel_size // 2, dtype=self._dtype, bias=False)
        return SplitConv2d(self._xp, self._axis, inputs, outputs, product, self._dtype)

    def max_pool(self, kernel_size: int) -> Module:
        """The maximum of each cell."""
        return MaxPool2d(self._xp, kernel_size)

    def upsample(self, factor: int) -> Module:
        """Repeats pixels."""
        return Upsample2d(self._xp, factor)

    def relu(self) -> Module:
        """max(x, 0)."""
        return ReLU(self._xp)

    def add_channel(self, height: int, width: int) -> Module:
        """From (height, width) to (1, height, width)."""
        return Reshape(1, height, width)

    def image_norm(self, channels: int, height: int) -> Module:
        """For whole images."""
        return ImageNorm(self._xp, channels, image_mean(channels, height), self._dtype)

    def domain_norm(self, channels: int, height: int) -> Module:
        """For some rows."""
        return ImageNorm(self._xp, channels, image_mean(channels, height, self._domain.sum), self._dtype)

    def split_norm(self, channels: Part, height: int) -> Module:
        """For some channels."""
        mean = image_mean(channels.length, height, lambda x: self._domain.sum(self._axis.sum(x)))
        return ImageNorm(self._xp, channels.size, mean, self._dtype)

    def flatten(self) -> Module:
        """From samples of any shape to one row for each sample."""
        return Flatten()

    def domain_flatten(self, rows: Sequence[range]) -> Module:
        """From some rows to some samples."""
        return DomainFlatten(self._domain, rows)

    def dropout(self, p: float, name: str) -> Module:
        """Keyed dropout."""
        return Dropout(self._xp, p, seed=self._seed, name=name)

    def split_dropout(self, p: float, name: str, features: Part) -> Module:
        """Keyed dropout of some features."""
        return Dropout(self._xp, p, seed=self._seed, name=name, number=features.number)

    def masking_noise(self, share: float, name: str) -> Module:
        """Keyed masking noise."""
        return MaskingNoise(self._xp, share, seed=self._seed, name=name)

    def noise(self, size: int, name: str) -> Module:
        """Keyed noise."""
        return Noise(self._xp, size, seed=self._seed, name=name)

    def adversarial(
        self,
        generator: Mapping[str, Module],
        discriminator: Mapping[str, Module],
        classifier: Mapping[str, Module],
        num_classes: int,
    ) -> Module:
        """A generative adversarial network."""
        one, other, judge = map(Sequential, (generator, discriminator, classifier))
        return Adversarial(self._xp, one, other, judge, num_classes)

    def embedding(self, num_tokens: int, width: int) -> Module:
        """A vector for each token."""
        return Embedding(self._xp, num_tokens, width, self._dtype)

    def positions(self, length: int, width: int, first: int = 0) -> Module:
        """Adds a vector for each position."""
        return Positions(self._xp, length, width, self._dtype, first=first)

    def layer_norm(self, width: int) -> Module:
        """Layer normalisation."""
        return LayerNorm(self._xp, width, self._dtype)

    def sequence_positions(self, positions: Part, width: int) -> Module:
        """Adds a vector for each of this rank's positions."""
        return self.positions(positions.size, width)

    def sequence_dropout(self, p: float, name: str, elements: Part) -> Module:
        """Keyed dropout of some positions."""
        return self.split_dropout(p, name, elements)

    def sequence_norm(self, width: int) -> Module:
        """Layer normalisation of some positions."""
        return SequenceNorm(self._xp, self._axis, width, self._dtype)

    def causal_attention(self, heads: int, kv_heads: int, positions: Sequence[range] = ()) -> Module:
        """Causal attention."""
        if positions:
            return DomainAttention(self._xp, OwnHeads.of(self._domain, positions, heads, kv_heads))
        return CausalAttention(self._xp, heads, kv_heads)

    def split_attention(self, heads: Part, kv_heads: Part, positions: Sequence[range] = ()) -> Module:
        """Causal attention for some heads."""
        return self.causal_attention(heads.size, kv_heads.size, positions)

    def query_key_value(self, width: int, heads: int, kv_heads: int) -> Module:
        """One or two fully connected layers."""
        if heads == kv_heads:
            return self.linear(width, 3 * width)
        shared = self.linear(width, 2 * width // heads * kv_heads)
        return self.side_by_side({"query": self.linear(width, width), "key_value": shared})

    def side_by_side(self, layers: Mapping[str, Module]) -> Module:
        """Several layers with the same input."""
        return SideBySide(self._xp, layers)

    def experts(self, width: int, num_experts: int, capacity: float) -> Module:
        """A mixture of experts."""
        return Experts(self._xp, width, num_experts, capacity, self._dtype, self._experts)

    def rnn(self, in_features: int, width: int) -> Module:
        """Recurrent layer."""
        return RNN(self._xp, in_features, width, self._dtype)

    def lstm(self, in_features: int, width: int) -> Module:
        """Long short-term memory."""
        return LSTM(self._xp, in_features, width, self._dtype)

    def tree_lstm(self, num_kinds: int, width: int) -> Module:
        """Long short-term memory over trees."""
        return TreeLSTM(self._xp, num_kinds, width, self._dtype)

    def rows(self) -> Module:
        """From images to sequences of rows."""
        return ImageToSequence()

    def last_position(self) -> Module:
        """Selects the last position."""
        return LastPosition(self._xp)

    def gelu(self) -> Module:
        """GELU."""
        return GELU(self._xp)

    def residual(self, branch: Mapping[str, Module]) -> Module:
        """x + branch(x)."""
        return Residual(branch)

    def beside(self, branch: Mapping[str, Module]) -> Module:
        """Concatenates x and branch(x)."""
        return Beside(self._xp, branch)

    def creating(self) -> AbstractContextManager[object]:
        """Needs nothing."""
        return nullcontext()

    def assemble(self, layers: Mapping[str, Module], chunks: Mapping[int, Sequence[str]], draw: Draw) -> Stage:
        """As Sequential. The first chunk does not compute the gradient of its input."""
        model = Sequential(layers)
        parts = {number: model.part(names) for number, names in chunks.items()}
        if 0 in parts:
            parts[0].skip_input_gradient()
        parameters = dict(model.named_parameters())
        for name, array in draw({name: parameter.value.shape for name, parameter in parameters.items()}):
            parameters[name].value[...] = self._xp.asarray(array.astype(self._dtype, copy=False))
        return Stage(model, parts)
