"""What happens to a layer that lacks a rule or a way to be built."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest
import torch

from hpctrain.assembly.axes import ModelAxes
from hpctrain.errors import ModelError
from hpctrain.layout.parts import Parts
from hpctrain.models.layers.blocks import LayerBlocks, NewBuilder
from hpctrain.models.layers.builder import NnBuilder, TorchBuilder
from hpctrain.models.layers.conv import ConvSpec
from hpctrain.models.layers.embedding import EmbeddingSpec
from hpctrain.models.layers.linear import LinearSpec
from hpctrain.models.layers.spec import LayerSpec
from hpctrain.models.layers.split import SplitModel
from hpctrain.nn.activation import Tanh
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.experts import ExpertAxis
from hpctrain.nn.initial_weights import initial_weights
from hpctrain.nn.module import Module
from hpctrain.nn.tensor_axis import TensorAxis


class OnlyNnSpec(LayerSpec):
    def build_nn(self, builder: NnBuilder) -> Module:
        return Tanh(builder.xp)


@dataclass(frozen=True)
class NoRulesSpec(OnlyNnSpec):
    def build_torch(self, builder: TorchBuilder) -> torch.nn.Module:
        return torch.nn.Tanh()


def test_both_engines_are_required() -> None:
    with pytest.raises(TypeError, match="build_torch"):
        OnlyNnSpec()


@pytest.mark.parametrize(
    ("first", "shape", "domain", "tensor", "message"),
    [
        (LinearSpec(4, 4), (4,), 1, TensorAxis(0, 2), "no_rules needs whole activations, but gets features 0-1 of 4"),
        (ConvSpec(1, 4, 3), (1, 4, 4), 2, TensorAxis(), "parallel.domain=2: no_rules needs all rows of an image"),
        (EmbeddingSpec(5, 4), (4,), 2, TensorAxis(), "parallel.domain=2: no_rules needs all positions"),
        (EmbeddingSpec(5, 4), (4,), 1, TensorAxis(0, 2, positions=4), "no_rules needs all .* omit parallel.sequence"),
    ],
)
def test_a_missing_rule_is_refused_by_name(
    first: LayerSpec, shape: tuple[int, ...], domain: int, tensor: TensorAxis, message: str
) -> None:
    with pytest.raises(ModelError, match=message):
        SplitModel([first, NoRulesSpec()], shape).split_samples(DomainAxis(0, domain)).split_layers(tensor)


def test_a_convolution_stays_whole_before_a_layer_without_a_rule() -> None:
    layers = [ConvSpec(1, 4, 3), NoRulesSpec(), ConvSpec(4, 1, 3)]
    assert SplitModel(layers, (1, 4, 4)).split_layers(TensorAxis(0, 2)).split_experts(ExpertAxis(0, 2)).layers == layers


def test_a_whole_linear_layer_cannot_take_some_positions() -> None:
    with pytest.raises(ModelError, match="linear has fewer outputs than ranks"):
        SplitModel([EmbeddingSpec(5, 4), LinearSpec(4, 1)], (4,)).split_layers(TensorAxis(0, 2, positions=4))


class NoPartsSpec(LinearSpec):
    def parts(self) -> dict[str, Parts]:
        return {}


@pytest.mark.parametrize("builder", [partial(NnBuilder, np, "float32", 0), partial(TorchBuilder, "float32", 0)])
def test_a_split_parameter_without_its_parts_is_refused(builder: NewBuilder) -> None:
    blocks = LayerBlocks([NoPartsSpec(3, 4), LinearSpec(4, 2)], (3,), builder, partial(initial_weights, seed=0))
    blocks.split_layers(ModelAxes(tensor=TensorAxis(0, 2)))
    with pytest.raises(ModelError, match=r'no_parts has "0.weight" with the whole shape \(2, 3\), but .* \(4, 3\)'):
        blocks.build()
