"""The autoencoder, which learns to reproduce its inputs through a narrow layer."""

from __future__ import annotations

from math import prod
from typing import TYPE_CHECKING

from hpctrain.models.built_in.mlp import fully_connected
from hpctrain.models.layers.dropout import MaskingNoiseSpec
from hpctrain.models.layers.reshape import FlattenSpec
from hpctrain.models.layers.spec import LayerSpec, Shape

if TYPE_CHECKING:
    from hpctrain.job import settings as job


def autoencoder(settings: job.Model, input_shape: Shape, num_outputs: int) -> list[LayerSpec]:
    """An autoencoder for samples of any shape, with one row of outputs for each sample.

    Hinton and Salakhutdinov 2006, "Reducing the dimensionality of data with neural networks". The encoder has layers of
    the widths `hidden`, the decoder the same in reverse. With `noise` it is a denoising autoencoder, which must restore
    hidden inputs; see `hpctrain.nn.dropout.MaskingNoise`.
    """
    widths = [*settings.hidden, *settings.hidden[-2::-1]]
    mirrored = settings.model_copy(update={"hidden": widths})
    noise = MaskingNoiseSpec(settings.noise, "noise")
    return [FlattenSpec(), noise, *fully_connected(mirrored, prod(input_shape), num_outputs)]
