"""Image folders: one folder for each class, `folder/class/*.png` or `*.jpg`, decoded when read.

Each image is decoded once if the node has room for a copy; with `data.partition="range"`, each rank keeps its own
images. `image_files.py` says which files are read, and how.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

import numpy as np

from hpctrain.data.order import Indices
from hpctrain.data.sources.catalog import PackedList
from hpctrain.data.sources.decoded_array import DecodedArray, Region
from hpctrain.data.sources.encrypted import EncryptedPath
from hpctrain.data.sources.files import FileList, Place, existing, parts_below
from hpctrain.data.sources.image_files import LegacyReader, list_images, read_image, read_pixels, with_16_bits
from hpctrain.data.sources.source import Source, SourceOptions, no_targets, without_names
from hpctrain.errors import DataError

_TRAINED = "each training image"
_FEWEST_LEVELS = 8
_PARTS = {"train", "training", "test", "testing", "val", "valid", "validation", "dev"}


class Images(Source):
    """Inputs (n, channels, height, width) uint8, or float32 for images of 16 bits; targets the names of the folders.

    The first image decides: all must have its size, and all are read as grey (1 channel) or all as colour (3 channels).
    """

    decoded_when_read = True

    def __init__(
        self,
        files: FileList,
        classes: Mapping[str, int],
        notes: tuple[str, ...],
        has_16_bits: bool,
        options: SourceOptions,
    ) -> None:
        """`classes`: the number of files of each, in their order; empty if there are none."""
        self.notes = notes
        self.name = str(files.root)
        self._files = self.files = files
        self._classes = np.array([*classes]) if classes else None
        self._ends = np.cumsum([*classes.values()])
        self.labels = None if self._classes is None else np.unique(self._classes)
        self._dtype = np.dtype(np.float32 if has_16_bits else np.uint8)
        legacy, pattern = legacy_reader(options.legacy_files), _TRAINED
        if is_image_shape(options.trained_shape):
            self.input_shape = options.trained_shape
        else:
            self.input_shape = _channels_first(files[0], "", keeps_grey=True, is_unchecked=options.is_unchecked).shape
            pattern = f"the first image, {files[0]},"
        self._decode = partial(_decode_as, self._dtype, self.input_shape, legacy, options.is_unchecked, pattern)
        self._decoded = DecodedArray(
            self.name,
            (len(files), *self.input_shape),
            self._dtype,
            (1, *self.input_shape),
            partial(_decode_region, files, self._decode),
            is_encrypted=isinstance(files.root, EncryptedPath),
            advice="Images are decoded again in each epoch; with data.partition=range, the ranks divide and keep them",
        )
        self.decoded_arrays = (self._decoded,)

    def __len__(self) -> int:
        return len(self._files)

    def read(self, rows: Indices) -> tuple[np.ndarray, np.ndarray]:
        """Samples at these rows. Raises DataError for an image that differs from the first, or cannot be decoded."""
        if self._decoded.has_copy:
            return self._decoded[rows], self.read_targets(rows)
        inputs = np.empty((len(rows), *self.input_shape), self._dtype)
        for place, row in enumerate(rows):
            inputs[place] = self._decode(self._files[row])
        return inputs, self.read_targets(rows)

    def read_targets(self, rows: Indices) -> np.ndarray:
        """The names of the folders of these images."""
        if self._classes is None:
            return no_targets(rows)
        return np.asarray(self._classes[self._ends.searchsorted(rows, side="right")])

    def where(self, row: int, position: int | None = None) -> str:
        """The path of the file."""
        return str(self._files[row])

    def file_names(self, rows: Indices) -> np.ndarray:
        """The paths of these images below the folder; bytes that are not UTF-8 are escaped."""
        names = (self._files.entries[row][0] or self._files.root.name for row in rows)
        return np.array([os.fsencode(name).decode(errors="backslashreplace") for name in names], np.str_)


def _decode_region(files: FileList, decode: Callable[[Place], np.ndarray], region: Region) -> Iterator[np.ndarray]:
    for row in range(region[0].start, region[0].stop):
        yield decode(files[row])[None]


def _decode_as(
    dtype: np.dtype, shape: tuple[int, ...], legacy: LegacyReader, is_unchecked: bool, pattern: str, file: Place
) -> np.ndarray:
    """Only a sample of the files has decided on the dtype, so a rare image may have more bits."""
    pixels = decode_image(file, shape, legacy, is_unchecked, pattern)
    if pixels.dtype.itemsize <= dtype.itemsize:
        return pixels.astype(dtype, copy=False)
    if 0 < np.ptp(pixels) < _FEWEST_LEVELS:
        raise DataError(f"{file} has 16 bits and little contrast, but most images have 8 bits: save all of them alike")
    return pixels.round().astype(dtype)


def is_image_shape(shape: tuple[int, ...]) -> bool:
    """Whether decoded images can have this shape."""
    return len(shape) == 3 and shape[0] in (1, 3)


def legacy_reader(legacy_files: bool | str) -> LegacyReader:
    """The reader of a job with this `Data.legacy_files`."""
    return "job" if legacy_files is True else ""


def decode_image(
    file: Any, shape: tuple[int, ...], legacy: LegacyReader = "", is_unchecked: bool = False, pattern: str = _TRAINED
) -> np.ndarray:
    """A file or an image of Pillow as (channels, height, width). Raises DataError if it is unlike `pattern`."""
    channels, height, width = shape
    pixels = _channels_first(file, legacy, keeps_grey=channels == 1, is_unchecked=is_unchecked)
    if pixels.shape[1:] != (height, width):
        raise DataError(
            f"{file} is {_pixels((pixels.shape[2], pixels.shape[1]))}, but {pattern} is {_pixels((width, height))}: "
            "all images must have the same size. To leave a file or a folder out, begin its name with a dot"
        )
    if len(pixels) != channels:
        raise DataError(f"{file} is in colour (RGB), but {pattern} is greyscale")
    return pixels


def _channels_first(file: Any, legacy: LegacyReader, *, keeps_grey: bool, is_unchecked: bool) -> np.ndarray:
    if is_unchecked:
        pixels = read_image(file, legacy=legacy, keeps_grey=keeps_grey, is_unchecked=True)
    else:
        pixels = read_pixels(file, keeps_grey=keeps_grey)
    return np.asarray(np.moveaxis(np.atleast_3d(pixels), -1, 0))


def open_source(options: SourceOptions) -> Images:
    """A folder that holds one folder of images for each class; for a model without targets, any images."""
    without_names(options, "images")
    root = existing(options.path, "a folder that holds one folder of images for each class")
    entries, classes, notes, has_16_bits = options.catalog.get("files", lambda: _list_images(root, options))
    return Images(FileList(root, entries), classes, notes, has_16_bits, options)


def _list_images(root: Place, options: SourceOptions) -> tuple[PackedList, Mapping[str, int], tuple[str, ...], bool]:
    has_classes = options.targets == "read"
    if options.is_streamed and root.is_file():
        return FileList.entries_of(root, [root]), {}, (), not options.is_unchecked and bool(with_16_bits([root]))
    legacy: LegacyReader = "listing" if options.legacy_files == "listing" else legacy_reader(options.legacy_files)
    images, notes = list_images(
        root,
        has_classes=has_classes,
        legacy=legacy,
        legacy_reading=options.legacy_reading,
        is_unchecked=options.is_unchecked,
    )
    classes = Counter(parts_below(root, file)[0] for file in images)
    if {name.lower() for name in classes} <= _PARTS and not options.is_streamed:
        first, *_ = sorted(classes, key=lambda name: "train" not in name.lower())
        raise DataError(
            f"{root} contains the parts of a data set ({', '.join(sorted(classes))}), each with a folder for "
            f'each class: set data.path to "{root / first}", and data.test_path'
        )
    has_16_bits = not options.is_unchecked and bool(with_16_bits(images))
    return FileList.entries_of(root, images), classes if has_classes else {}, notes, has_16_bits


def _pixels(size: tuple[int, int]) -> str:
    return f"{size[0]} x {size[1]} pixels"
