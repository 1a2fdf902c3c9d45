"""The interface that creates the layers of a built-in model, for any engine."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Protocol, TypeVar

import numpy as np

from hpctrain.layout.parts import Part
from hpctrain.nn.blocks import Stage

Layer = TypeVar("Layer")
Draw = Callable[[Mapping[str, tuple[int, ...]]], Iterator[tuple[str, np.ndarray]]]
"""Returns initial weights, given the shapes of parameters by name."""


class Layers(Protocol[Layer]):
    """Creates the layers of one engine."""

    def linear(self, in_features: int, out_features: int) -> Layer:
        """Fully connected over the last axis, with a bias."""

    def tied_linear(self, embedding: Layer) -> Layer:
        """Fully connected from vectors to tokens, without a bias; it uses the weights of `embedding`."""

    def conv(self, in_channels: int, out_channels: int, kernel_size: int) -> Layer:
        """A convolution whose output has the size of its input; `kernel_size` is odd."""

    def max_pool(self, kernel_size: int) -> Layer:
        """The maximum of each cell; incomplete cells are dropped."""

    def upsample(self, factor: int) -> Layer:
        """Each pixel becomes `factor` by `factor` pixels."""

    def relu(self) -> Layer:
        """max(x, 0)."""

    def add_channel(self, height: int, width: int) -> Layer:
        """From images (height, width) to (1, height, width)."""

    def image_norm(self, channels: int, height: int) -> Layer:
        """Normalise each image to mean 0 and variance 1, then apply a learned scale and shift for each channel."""

    def flatten(self) -> Layer:
        """From samples of any shape to one row for each sample."""

    def dropout(self, p: float, name: str) -> Layer:
        """Keyed dropout; `name` identifies the layer in its model."""

    def masking_noise(self, share: float, name: str) -> Layer:
        """Set this fraction of the numbers to 0, in training and predictions; also keyed."""

    def noise(self, size: int, name: str) -> Layer:
        """Insert random numbers from -1 to 1 before those of each sample, (n, features); also keyed."""

    def adversarial(
        self,
        generator: Mapping[str, Layer],
        discriminator: Mapping[str, Layer],
        classifier: Mapping[str, Layer],
        num_classes: int,
    ) -> Layer:
        """Three models made of these layers; see `hpctrain.nn.adversarial`."""

    def embedding(self, num_tokens: int, width: int) -> Layer:
        """From tokens (n, positions) to vectors (n, positions, width)."""

    def positions(self, length: int, width: int, first: int = 0) -> Layer:
        """Adds a learned vector to each of at most `length` positions; the input begins with position `first`."""

    def layer_norm(self, width: int) -> Layer:
        """Normalise each vector to mean 0 and variance 1, then apply a learned scale and shift."""

    def causal_attention(self, heads: int, kv_heads: int, positions: Sequence[range] = ()) -> Layer:
        """From queries, keys and values of all heads to (n, positions, width); it has no weights.

        `positions`: those of each rank of the domain axis; empty: this rank has all.
        """

    def query_key_value(self, width: int, heads: int, kv_heads: int) -> Layer:
        """The input of `causal_attention`, computed from vectors of `width`: fully connected.

        If there are as many heads of keys and values as of queries, it is one layer, else two: "query" and "key_value".
        """

    def side_by_side(self, layers: Mapping[str, Layer]) -> Layer:
        """The concatenated outputs of these layers, with these names, for the same input."""

    def experts(self, width: int, num_experts: int, capacity: float) -> Layer:
        """Perceptrons of 4 times the width, one of which is selected for each token; see `hpctrain.nn.experts`."""

    def rnn(self, in_features: int, width: int) -> Layer:
        """Recurrent: from (n, positions, in_features) to (n, positions, width)."""

    def lstm(self, in_features: int, width: int) -> Layer:
        """Long short-term memory, of the same shapes."""

    def tree_lstm(self, num_kinds: int, width: int) -> Layer:
        """From trees (n, nodes, 2) to (n, width); see `hpctrain.nn.tree`."""

    def rows(self) -> Layer:
        """From images (n, channels, height, width) to the sequence of their rows, (n, height, channels * width)."""

    def last_position(self) -> Layer:
        """From (n, positions, width) to (n, width): the last position."""

    def gelu(self) -> Layer:
        """GELU, with the tanh approximation."""

    def residual(self, branch: Mapping[str, Layer]) -> Layer:
        """x + branch(x); the branch consists of these layers in order, with these names."""

    def beside(self, branch: Mapping[str, Layer]) -> Layer:
        """The channels of x, then those of branch(x)."""


class Library(Layers[Layer], Protocol):
    """Creates layers, also parts of layers for one of several ranks, and joins them."""

    def split_linear(self, inputs: Part, outputs: Part, gathers: bool) -> Layer:
        """`linear` with this rank's part of the inputs or outputs; `gathers`: each rank gets all outputs."""

    def split_embedding(self, tokens: Part, width: int) -> Layer:
        """`embedding` with this rank's part of the token vectors; its outputs are whole."""

    def split_tied_linear(self, embedding: Layer, tokens: Part) -> Layer:
        """`tied_linear` for the tokens of a `split_embedding`."""

    def split_conv(self, inputs: Part, outputs: Part, kernel_size: int) -> Layer:
        """`conv` or `domain_conv` with this rank's part of the input or output channels."""

    def split_norm(self, channels: Part, height: int) -> Layer:
        """`image_norm` or `domain_norm` for some channels, with mean and variance over all."""

    def split_attention(self, heads: Part, kv_heads: Part, positions: Sequence[range] = ()) -> Layer:
        """`causal_attention` for some heads."""

    def split_dropout(self, p: float, name: str, features: Part) -> Layer:
        """`dropout` for some features: it drops the same elements as `dropout` on the whole activation."""

    def sequence_positions(self, positions: Part, width: int) -> Layer:
        """`positions` for this rank's part of the positions."""

    def sequence_dropout(self, p: float, name: str, elements: Part) -> Layer:
        """`dropout` for this rank's positions, given the numbers of their elements in a sample: it drops the same
        elements.
        """

    def sequence_norm(self, width: int) -> Layer:
        """`layer_norm` for this rank's positions."""

    def domain_conv(self, in_channels: int, out_channels: int, kernel_size: int) -> Layer:
        """`conv` for some rows of images; other ranks have the rows above and below."""

    def domain_norm(self, channels: int, height: int) -> Layer:
        """`image_norm` for some rows of images with `height` rows in all."""

    def domain_flatten(self, rows: Sequence[range]) -> Layer:
        """`flatten` for images of which each rank has these rows: it returns some whole samples on each rank."""

    def creating(self) -> AbstractContextManager[object]:
        """The context in which layers are created, before `assemble` initialises them."""

    def assemble(self, layers: Mapping[str, Layer], chunks: Mapping[int, Sequence[str]], draw: Draw) -> Stage:
        """Initialise layers, given by their names in the whole model; each chunk consists of some of them."""
