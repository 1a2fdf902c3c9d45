"""Recurrent networks, which read a sequence from its beginning."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from hpctrain.errors import ModelError
from hpctrain.nn.layer_interface import Layer, Layers

if TYPE_CHECKING:
    from hpctrain.job import settings as job


def rnn(layers: Layers[Layer], settings: job.Model, input_shape: tuple[int, ...], num_outputs: int) -> list[Layer]:
    """Elman's network; see `_recurrent`."""
    return _recurrent(layers, layers.rnn, settings, input_shape, num_outputs)


def lstm(layers: Layers[Layer], settings: job.Model, input_shape: tuple[int, ...], num_outputs: int) -> list[Layer]:
    """Long short-term memory; see `_recurrent`."""
    return _recurrent(layers, layers.lstm, settings, input_shape, num_outputs)


def _recurrent(
    layers: Layers[Layer],
    make: Callable[[int, int], Layer],
    settings: job.Model,
    input_shape: tuple[int, ...],
    num_outputs: int,
) -> list[Layer]:
    """Recurrent layers of the widths `hidden`, each followed by dropout, then a fully connected one.

    Samples are sequences (positions, features), or images (channels, height, width), whose rows are the positions: the
    last position gives the outputs (n, num_outputs). Or they are tokens, (positions,), and the outputs are the scores
    of the next token at each position, (n, positions, num_outputs).

    Raises ModelError for samples with any other number of axes.
    """
    network: list[Layer] = []
    match input_shape:
        case (_,):
            network.append(layers.embedding(num_outputs, settings.width))
            features = settings.width
        case (_, features):
            pass
        case (channels, _, width):
            network.append(layers.rows())
            features = channels * width
        case _:
            raise ModelError(
                f"the {settings.kind} reads sequences of shape (positions, features), but a sample of this data has "
                f"shape {input_shape}: set data.shape, e.g. [8, 8]"
            )
    for index, width in enumerate(settings.hidden):
        network += [make(features, width), layers.dropout(settings.dropout, f"dropout{index}")]
        features = width
    if len(input_shape) > 1:
        network.append(layers.last_position())
    return [*network, layers.linear(features, num_outputs)]
