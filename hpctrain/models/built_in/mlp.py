"""The multilayer perceptron."""

from __future__ import annotations

from math import prod
from typing import TYPE_CHECKING

from hpctrain.models.layers.activation import ReluSpec
from hpctrain.models.layers.dropout import DropoutSpec
from hpctrain.models.layers.linear import LinearSpec
from hpctrain.models.layers.reshape import FlattenSpec
from hpctrain.models.layers.spec import LayerSpec, Shape

if TYPE_CHECKING:
    from hpctrain.job import settings as job


def mlp(settings: job.Model, input_shape: Shape, num_outputs: int) -> list[LayerSpec]:
    """Flattens samples of any shape and applies `hidden` layers with ReLU and dropout, then the output layer."""
    return [FlattenSpec(), *fully_connected(settings, prod(input_shape), num_outputs)]


def fully_connected(settings: job.Model, in_features: int, num_outputs: int) -> list[LayerSpec]:
    """The hidden layers and the output layer. Dropout layers exist at p = 0 too, so that names do not depend on it."""
    network: list[LayerSpec] = []
    for index, width in enumerate(settings.hidden):
        dropout = DropoutSpec(settings.dropout, f"dropout{index}")
        network += [LinearSpec(in_features, width), ReluSpec(), dropout]
        in_features = width
    return [*network, LinearSpec(in_features, num_outputs)]
