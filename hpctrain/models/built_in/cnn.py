"""The convolutional network."""

from __future__ import annotations

from typing import TYPE_CHECKING

from hpctrain.errors import ModelError
from hpctrain.models.built_in.mlp import fully_connected
from hpctrain.models.layers.activation import ReluSpec
from hpctrain.models.layers.conv import ConvSpec
from hpctrain.models.layers.norm import ImageNormSpec
from hpctrain.models.layers.pool import MaxPoolSpec
from hpctrain.models.layers.reshape import AddChannelSpec, FlattenSpec
from hpctrain.models.layers.spec import LayerSpec, Shape

if TYPE_CHECKING:
    from hpctrain.job import settings as job


def cnn(settings: job.Model, input_shape: Shape, num_outputs: int) -> list[LayerSpec]:
    """Blocks of convolution, optional norm, ReLU and max-pooling, then fully connected layers.

    Samples are images (channels, height, width), or (height, width) with one channel. A convolution keeps the size of
    the image, and a pooling layer halves it, as long as it is at least 2 by 2.

    Raises ModelError for samples with any other number of axes.
    """
    if len(input_shape) not in (2, 3):
        raise ModelError(
            "the cnn needs images of shape (channels, height, width) or (height, width), but a sample of this "
            f'data has shape {input_shape}: set data.shape, e.g. [1, 8, 8], or model.kind = "mlp"'
        )
    network: list[LayerSpec] = []
    *leading, height, width = input_shape
    if not leading:
        network.append(AddChannelSpec(height, width))
    channels = leading[0] if leading else 1
    for out_channels in settings.channels:
        network.append(ConvSpec(channels, out_channels, settings.kernel_size))
        if settings.norm == "image":
            network.append(ImageNormSpec(out_channels, height))
        network.append(ReluSpec())
        channels = out_channels
        if height >= 2 and width >= 2:
            network.append(MaxPoolSpec(2))
            height, width = height // 2, width // 2
    network.append(FlattenSpec())
    return [*network, *fully_connected(settings, channels * height * width, num_outputs)]
