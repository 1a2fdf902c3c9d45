"""Recurrent networks, which read a sequence from its beginning."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from hpctrain.errors import ModelError
from hpctrain.models.layers.dropout import DropoutSpec
from hpctrain.models.layers.embedding import EmbeddingSpec
from hpctrain.models.layers.linear import LinearSpec
from hpctrain.models.layers.recurrent import LstmSpec, RnnSpec
from hpctrain.models.layers.reshape import ImageToSequenceSpec, LastPositionSpec
from hpctrain.models.layers.spec import LayerSpec, Shape

if TYPE_CHECKING:
    from hpctrain.job import settings as job


def rnn(settings: job.Model, input_shape: Shape, num_outputs: int) -> list[LayerSpec]:
    """Elman's network; see `_recurrent`."""
    return _recurrent(RnnSpec, settings, input_shape, num_outputs)


def lstm(settings: job.Model, input_shape: Shape, num_outputs: int) -> list[LayerSpec]:
    """Long short-term memory; see `_recurrent`."""
    return _recurrent(LstmSpec, settings, input_shape, num_outputs)


def _recurrent(
    make: Callable[[int, int], LayerSpec], settings: job.Model, input_shape: Shape, num_outputs: int
) -> list[LayerSpec]:
    """Recurrent layers of the widths `hidden`, each followed by dropout, then a fully connected one.

    Samples are sequences (positions, features), or images (channels, height, width), whose rows are the positions: the
    last position gives the outputs (n, num_outputs). Or they are tokens, (positions,), and the outputs are the scores
    of the next token at each position, (n, positions, num_outputs).

    Raises ModelError for samples with any other number of axes.
    """
    network: list[LayerSpec] = []
    match input_shape:
        case (_,):
            network.append(EmbeddingSpec(num_outputs, settings.width))
            features = settings.width
        case (_, features):
            pass
        case (channels, _, width):
            network.append(ImageToSequenceSpec())
            features = channels * width
        case _:
            raise ModelError(
                f"the {settings.kind} reads sequences of shape (positions, features), but a sample of this data has "
                f"shape {input_shape}: set data.shape, e.g. [8, 8]"
            )
    for index, width in enumerate(settings.hidden):
        network += [make(features, width), DropoutSpec(settings.dropout, f"dropout{index}")]
        features = width
    if len(input_shape) > 1:
        network.append(LastPositionSpec())
    return [*network, LinearSpec(features, num_outputs)]
