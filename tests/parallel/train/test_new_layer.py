"""A new kind of layer is one record, with no change to the package: jobs then split it among ranks."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import prod
from pathlib import Path

import pytest
import torch
from support.short_run import train

from hpctrain.assembly.axes import ModelAxes
from hpctrain.assembly.parallelize import split_model
from hpctrain.job.settings import Model
from hpctrain.launch.world import World
from hpctrain.layout.parts import Parts
from hpctrain.models import build
from hpctrain.models.layers.activation import ReluSpec
from hpctrain.models.layers.builder import NnBuilder, TorchBuilder
from hpctrain.models.layers.conv import ConvSpec
from hpctrain.models.layers.dropout import DropoutSpec
from hpctrain.models.layers.linear import LinearSpec
from hpctrain.models.layers.reshape import FlattenSpec
from hpctrain.models.layers.spec import LayerSpec, RowSplit, Shape, TensorSplit
from hpctrain.nn.features import Features
from hpctrain.nn.module import Array, Module, Parameter, Saved


class NnScale(Module):
    def __init__(self, weight: Parameter) -> None:
        super().__init__()
        self.weight = weight

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        return x * self.weight.value[:, None, None], x

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array, Saved]:
        return gradient * self.weight.value[:, None, None], (gradient * saved).sum(axis=(0, 2, 3))

    def _backward_weight(self, kept: Saved) -> None:
        self.weight.gradient += kept

    def named_parameters(self) -> list[tuple[str, Parameter]]:
        return [("weight", self.weight)]


class TorchScale(torch.nn.Module):
    def __init__(self, channels: int, dtype: torch.dtype) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.empty(channels, dtype=dtype))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x * self.weight[:, None, None]


@dataclass(frozen=True)
class ScaleSpec(LayerSpec):
    """A learned factor for each channel of an image."""

    channels: int
    own: Features = None

    def build_nn(self, builder: NnBuilder) -> Module:
        return NnScale(Parameter.zeros(builder.xp, (self.own.size if self.own else self.channels,), builder.dtype))

    def build_torch(self, builder: TorchBuilder) -> torch.nn.Module:
        return TorchScale(self.own.size if self.own else self.channels, builder.dtype)

    def parts(self) -> Mapping[str, Parts]:
        return {"weight": (self.own,)} if self.own else {}

    def split_tensor(self, split: TensorSplit) -> tuple[LayerSpec, Features]:
        return replace(self, own=split.given), split.given

    def split_domain_rows(self, split: RowSplit) -> tuple[LayerSpec, RowSplit]:
        return self, split


def scaled_cnn(settings: Model, shape: Shape, num_outputs: int) -> list[LayerSpec]:
    dropout = [DropoutSpec(settings.dropout, "dropout")] if settings.dropout else []
    head = [FlattenSpec(), LinearSpec(5 * prod(shape[1:]), num_outputs)]
    return [ConvSpec(shape[0], 5, 3), ScaleSpec(5), ReluSpec(), *dropout, *head]


@pytest.mark.mpi(min_size=2)
def test_a_layer_defined_here_trains_on_tensor_and_domain_ranks_as_in_one_process(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hpctrain.models.built_in.cnn.cnn", scaled_cnn)
    size, alone = world.group.size, replace(world, group=world.group.alone())
    sizes = {"input_shape": (1, 8, 8), "num_outputs": 10, "seed": 0, "dtype": "float64"}
    assert "1.weight" in split_model(build.built_in_model(Model(), **sizes), ModelAxes.of_first_rank(tensor=size)).parts

    meshes = {0.3: [(size, 1)], 0.0: [(1, size), *[(2, 2)] * (size == 4)]}  # dropout has no rule for rows
    for dropout, degrees in meshes.items():
        job = "model.kind=cnn", f"model.dropout={dropout}"
        expected = train(alone, tmp_path / f"alone-{dropout}", *job, "model.engine=numpy")
        for tensor, domain in degrees:
            for engine in ("numpy", "torch"):
                mesh = f"parallel.tensor={tensor}", f"parallel.domain={domain}", f"model.engine={engine}"
                found = train(world, tmp_path / f"{engine}-{tensor}-{domain}", *job, *mesh)
                assert found == pytest.approx(expected, rel=1e-9), mesh
