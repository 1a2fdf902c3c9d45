"""Converts images stored as (height, width, channels) to channels first."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

import numpy as np

from hpctrain.data.clean import TARGET
from hpctrain.data.order import Indices
from hpctrain.data.sources.source import Source
from hpctrain.data.transform import fitted_shape
from hpctrain.errors import DataError

Channels = Literal["auto", "first", "last"]

_OF_COLOURS = (1, 3, 4)
_MOST_CHANNELS = 4


class ChannelsFirst(Source):
    """The same samples with channels first; targets that are images of the same size are converted too."""

    def __init__(self, source: Source, stored: tuple[int, ...]) -> None:
        """`stored`: height, width and channels, in the order in which they are stored."""
        for name in Source.__annotations__:
            setattr(self, name, getattr(source, name))
        self._source, self.stored = source, stored
        height, width, channels = stored
        self.input_shape = channels, height, width
        self.notes = (
            *source.notes,
            f"{source.name}: samples are images with the channels last, {list(stored)}, and the model gets "
            f"{list(self.input_shape)}; set data.channels=first if they are not",
        )

    def __len__(self) -> int:
        return len(self._source)

    @property
    def feature_names(self) -> tuple[str, ...]:
        """The names given by the source."""
        return self._source.feature_names

    def read(self, rows: Indices) -> tuple[np.ndarray, np.ndarray]:
        """Samples at these rows."""
        inputs, targets = self._source.read(rows)
        return channels_first(inputs.reshape(len(inputs), *self.stored)), self._turned(targets)

    def read_targets(self, rows: Indices) -> np.ndarray:
        """Targets at these rows."""
        return self._turned(self._source.read_targets(rows))

    def as_stored(self) -> Source:
        """See `Source`."""
        return self._source.as_stored()

    def where(self, row: int, position: int | None = None) -> str:
        """The description given by the source."""
        return self._source.where(row, None if position is None else self._position(position))

    def read_column(self, rows: Indices, name: str) -> np.ndarray:
        """See `Source`."""
        return self._source.read_column(rows, name)

    def position_name(self, position: int) -> str:
        """The description given by the source."""
        return self._source.position_name(self._position(position))

    def _turned(self, targets: np.ndarray) -> np.ndarray:
        is_image = targets.ndim == 4 and targets.shape[1:3] == self.stored[:2]
        return channels_first(targets) if is_image else targets

    def _position(self, position: int) -> int:
        """The position at which a number is stored."""
        if position == TARGET:
            return position
        channel, row, column = np.unravel_index(position, self.input_shape)
        return int(np.ravel_multi_index((row, column, channel), self.stored))


def with_channels_first(source: Source, wanted: Sequence[int], channels: Channels, for_images: bool) -> Source:
    """The source, converted if its images have their channels last.

    Args:
        source: of samples.
        wanted: `data.shape`: empty, the shape as stored, or the shape that the model takes.
        channels: "auto": decide by the shape, if the model is one `for_images` or `wanted` has the channels first.

    Raises DataError if samples do not have three axes.
    """
    found = source.input_shape
    first = [found[-1], *found[:-1]]
    stored = found if [*wanted] in ([], first) else tuple(wanted)
    is_asked = for_images or [*wanted] == first
    if channels == "first" or (channels == "auto" and not (is_asked and _are_last(stored))):
        return source
    if len(stored) != 3:
        raise DataError(
            f'data.channels is "last", but a sample of {source.name} has shape {list(stored)}: set data.shape '
            "to [height, width, channels]"
        )
    return ChannelsFirst(source, fitted_shape(stored, found, source.name))


def channels_first(images: np.ndarray) -> np.ndarray:
    """From (n, height, width, channels) to (n, channels, height, width)."""
    return np.ascontiguousarray(np.moveaxis(images, -1, 1))


def _are_last(shape: tuple[int, ...]) -> bool:
    """Whether a shape is unlikely to be (channels, height, width): images with many channels are more than 4 pixels
    wide.
    """
    return len(shape) == 3 and shape[2] in _OF_COLOURS and min(shape[:2]) > _MOST_CHANNELS
