"""The records of recurrent layers. They have no rules, so no axis splits them."""

from __future__ import annotations

from dataclasses import dataclass

from hpctrain.models.layers.builder import NnBuilder, TorchBuilder, TorchModule
from hpctrain.models.layers.spec import (
    LayerSpec,
    Shape,
)
from hpctrain.nn.module import Module
from hpctrain.nn.recurrent import LSTM, RNN
from hpctrain.nn.tree import TreeLSTM


@dataclass(frozen=True)
class RnnSpec(LayerSpec):
    """Elman's recurrent layer: from (positions, inputs) to (positions, width)."""

    inputs: int
    width: int

    def build_nn(self, builder: NnBuilder) -> Module:
        return RNN(builder.xp, self.inputs, self.width, builder.dtype)

    def build_torch(self, builder: TorchBuilder) -> TorchModule:
        from hpctrain.nn.torch_recurrent import RNN

        return RNN(self.inputs, self.width, batch_first=True, dtype=builder.dtype)

    def multiplications(self, shape: Shape) -> float:
        return shape[0] * (self.inputs + self.width) * self.width

    def size(self, shape: Shape, is_torch: bool) -> tuple[Shape, int]:
        return (shape[0], self.width), shape[0] * self.width


@dataclass(frozen=True)
class LstmSpec(LayerSpec):
    """Long short-term memory: from (positions, inputs) to (positions, width)."""

    inputs: int
    width: int

    def build_nn(self, builder: NnBuilder) -> Module:
        return LSTM(builder.xp, self.inputs, self.width, builder.dtype)

    def build_torch(self, builder: TorchBuilder) -> TorchModule:
        from hpctrain.nn.torch_recurrent import LSTM

        return LSTM(self.inputs, self.width, batch_first=True, dtype=builder.dtype)

    def multiplications(self, shape: Shape) -> float:
        return 4 * shape[0] * (self.inputs + self.width) * self.width

    def size(self, shape: Shape, is_torch: bool) -> tuple[Shape, int]:
        return (shape[0], self.width), 4 * shape[0] * self.width


@dataclass(frozen=True)
class TreeLstmSpec(LayerSpec):
    """From trees (nodes, 2) to (width,); see `hpctrain.nn.tree`."""

    num_kinds: int
    width: int

    def build_nn(self, builder: NnBuilder) -> Module:
        return TreeLSTM(builder.xp, self.num_kinds, self.width, builder.dtype)

    def build_torch(self, builder: TorchBuilder) -> TorchModule:
        from hpctrain.nn.torch_tree import TreeLSTM

        return TreeLSTM(self.num_kinds, self.width, builder.dtype)

    def multiplications(self, shape: Shape) -> float:
        return float("nan")  # it depends on the tree

    def size(self, shape: Shape, is_torch: bool) -> tuple[Shape, int]:
        return (self.width,), 4 * self.width  # trees may have a single node
