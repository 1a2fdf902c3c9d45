"""The recursive network over trees."""

from __future__ import annotations

from typing import TYPE_CHECKING

from hpctrain.errors import ModelError
from hpctrain.models.built_in.mlp import fully_connected
from hpctrain.nn.layer_interface import Layer, Layers

if TYPE_CHECKING:
    from hpctrain.job import settings as job

_NUM_KINDS = 256  # kinds of nodes are bytes


def tree_lstm(
    layers: Layers[Layer], settings: job.Model, input_shape: tuple[int, ...], num_outputs: int
) -> list[Layer]:
    """A Tree-LSTM of `width`, followed by a perceptron with the widths `hidden` on the output of the root.

    Raises ModelError for samples that are not trees, (nodes, 2).
    """
    if len(input_shape) != 2 or input_shape[1] != 2:
        raise ModelError(
            f"the tree_lstm reads trees of shape (nodes, 2), but a sample of this data has shape {input_shape}: "
            'use data.source="functions"'
        )
    return [
        layers.tree_lstm(_NUM_KINDS, settings.width),
        *fully_connected(layers, settings, settings.width, num_outputs),
    ]
