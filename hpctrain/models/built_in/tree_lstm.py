"""The recursive network over trees."""

from __future__ import annotations

from typing import TYPE_CHECKING

from hpctrain.errors import ModelError
from hpctrain.models.built_in.mlp import fully_connected
from hpctrain.models.layers.recurrent import TreeLstmSpec
from hpctrain.models.layers.spec import LayerSpec, Shape

if TYPE_CHECKING:
    from hpctrain.job import settings as job

_NUM_KINDS = 256  # kinds of nodes are bytes


def tree_lstm(settings: job.Model, input_shape: Shape, num_outputs: int) -> list[LayerSpec]:
    """A Tree-LSTM of `width`, followed by a perceptron with the widths `hidden` on the output of the root.

    Raises ModelError for samples that are not trees, (nodes, 2).
    """
    if len(input_shape) != 2 or input_shape[1] != 2:
        raise ModelError(
            f"the tree_lstm reads trees of shape (nodes, 2), but a sample of this data has shape {input_shape}: "
            'use data.source="functions"'
        )
    return [
        TreeLstmSpec(_NUM_KINDS, settings.width),
        *fully_connected(settings, settings.width, num_outputs),
    ]
