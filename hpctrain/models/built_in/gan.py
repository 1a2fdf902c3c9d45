"""The generative adversarial network."""

from __future__ import annotations

from math import prod
from typing import TYPE_CHECKING

from hpctrain.models.built_in.mlp import fully_connected
from hpctrain.models.layers.branches import AdversarialSpec
from hpctrain.models.layers.dropout import NoiseSpec
from hpctrain.models.layers.spec import LayerSpec, Shape

if TYPE_CHECKING:
    from hpctrain.job import settings as job

_NOISE = 16  # random numbers that make generated samples of a class differ


def gan(settings: job.Model, input_shape: Shape, num_outputs: int) -> list[LayerSpec]:
    """Three perceptrons with the widths `hidden`; see `hpctrain.nn.adversarial`.

    Samples are rows of numbers followed by their class in one-hot form, with `num_outputs` numbers.
    """
    size = prod(input_shape) - num_outputs

    def perceptron(inputs: int, outputs: int, *first: LayerSpec) -> dict[str, LayerSpec]:
        network = [*first, *fully_connected(settings, inputs, outputs)]
        return {str(index): layer for index, layer in enumerate(network)}

    generator = perceptron(_NOISE + num_outputs, size, NoiseSpec(_NOISE, "noise"))
    discriminator, classifier = perceptron(size + num_outputs, 1), perceptron(size, num_outputs)
    return [AdversarialSpec((generator, discriminator, classifier), num_outputs)]
