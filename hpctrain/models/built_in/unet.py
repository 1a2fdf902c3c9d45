"""The U-Net."""

from __future__ import annotations

from typing import TYPE_CHECKING

from hpctrain.errors import ModelError
from hpctrain.models.layers.activation import ReluSpec
from hpctrain.models.layers.branches import BesideSpec
from hpctrain.models.layers.conv import ConvSpec
from hpctrain.models.layers.norm import ImageNormSpec
from hpctrain.models.layers.pool import MaxPoolSpec, UpsampleSpec
from hpctrain.models.layers.reshape import AddChannelSpec, FlattenSpec
from hpctrain.models.layers.spec import LayerSpec, Shape

if TYPE_CHECKING:
    from hpctrain.job import settings as job


def unet(settings: job.Model, input_shape: Shape, num_outputs: int) -> list[LayerSpec]:
    """From images to images of the same size.

    Ronneberger, Fischer and Brox 2015, "U-Net: convolutional networks for biomedical image segmentation". Each level
    has two convolutions with ReLU and optional norms, then passes an image of half the size to the level below,
    concatenates the result with its own channels, and applies two more convolutions. `channels` are those of each
    level, from the top.

    Samples are (channels, height, width), or (height, width) with one channel; outputs, one row for each sample, are
    (num_outputs / height / width, height, width).

    Raises ModelError for samples with any other number of axes, sides that cannot be halved often enough, and outputs
    that are not images of this size.
    """
    if len(input_shape) not in (2, 3):
        raise ModelError(
            "the unet needs images of shape (channels, height, width) or (height, width), but a sample of this "
            f"data has shape {input_shape}: set data.shape, e.g. [1, 64, 64]"
        )
    *leading, height, width = input_shape
    cell = 2 ** (len(settings.channels) - 1)
    if height % cell or width % cell:
        raise ModelError(
            f"the unet halves images {len(settings.channels) - 1} times, but {height} by {width} is not "
            f"divisible by {cell}: use fewer model.channels, or other images"
        )
    if num_outputs % (height * width):
        raise ModelError(
            f"the unet returns images of {height} by {width}, but the targets of this data are {num_outputs} "
            'numbers per sample: use model.kind="cnn", or targets of shape [samples, channels, height, width]'
        )

    def convolutions(in_channels: int, out_channels: int, number: int) -> list[LayerSpec]:
        found: list[LayerSpec] = []
        for channels in (in_channels, out_channels):
            found.append(ConvSpec(channels, out_channels, settings.kernel_size))
            if settings.norm == "image":
                found.append(ImageNormSpec(out_channels, height >> number))
            found.append(ReluSpec())
        return found

    def level(in_channels: int, number: int) -> list[LayerSpec]:
        own, *below = settings.channels[number:]
        if not below:
            return convolutions(in_channels, own, number)
        branch = [MaxPoolSpec(2), *level(own, number + 1), UpsampleSpec(2)]
        beside = BesideSpec({str(index): layer for index, layer in enumerate(branch)})
        return [*convolutions(in_channels, own, number), beside, *convolutions(own + below[0], own, number)]

    network: list[LayerSpec] = [] if leading else [AddChannelSpec(height, width)]
    network += level(leading[0] if leading else 1, 0)
    return [*network, ConvSpec(settings.channels[0], num_outputs // (height * width), 1), FlattenSpec()]
