"""Placements are followed through the nested layers of a model of `hpctrain.nn`."""

from __future__ import annotations

import numpy as np
import pytest

from hpctrain.errors import ModelError
from hpctrain.model_parallel.placements import column, row
from hpctrain.model_parallel.tensor.nn_placed import PlacedLayers
from hpctrain.nn.linear import Linear
from hpctrain.nn.residual import SideBySide
from hpctrain.nn.sequential import Sequential
from hpctrain.nn.tensor_axis import TensorAxis

AXIS = TensorAxis(0, 2)


def test_a_nested_sequential_passes_split_activations_on() -> None:
    model = Sequential([Sequential([Linear(np, 4, 4)]), Sequential([Linear(np, 4, 4)])])
    assert {*PlacedLayers(model, {"0.0": column(), "1.0": row()}, AXIS).parts} == {
        "0.0.weight",
        "0.0.bias",
        "1.0.weight",
    }
    with pytest.raises(ModelError, match="each rank only has some outputs of the model"):
        PlacedLayers(model, {"1.0": column()}, AXIS)


def test_layers_side_by_side_are_all_split_or_none() -> None:
    model = Sequential([SideBySide(np, {"a": Linear(np, 4, 4), "b": Linear(np, 4, 4)})])
    with pytest.raises(ModelError, match='"0": only some of its layers return divided activations'):
        PlacedLayers(model, {"0.a": column()}, AXIS)
