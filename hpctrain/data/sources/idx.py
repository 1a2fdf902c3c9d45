"""IDX, the format of MNIST and similar data sets: one file of images, one of labels, each possibly compressed (.gz).

The format, by Y. LeCun: two zero bytes, a byte for the type, a byte for the number of axes, the length of each axis as
a 32-bit integer, then the values, all big-endian.
"""

from __future__ import annotations

import gzip
import math
import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import IO, cast

import numpy as np

from hpctrain.base.small_reads import open_for_small_reads
from hpctrain.data.order import Indices
from hpctrain.data.sources.arrays import rows_at
from hpctrain.data.sources.compressed_rows import LEAST_SHARED_BYTES, CompressedRows
from hpctrain.data.sources.files import Place, decompressed, existing, mapped, num_bytes, place_of, reading
from hpctrain.data.sources.remote import RemotePath
from hpctrain.data.sources.source import Role, RowArray, Source, SourceOptions, no_targets, without_names
from hpctrain.errors import DataError

_TYPES = {0x08: ">u1", 0x09: ">i1", 0x0B: ">i2", 0x0C: ">i4", 0x0D: ">f4", 0x0E: ">f8"}
_ROLE_NAMES: dict[Role, tuple[str, ...]] = {"train": ("train",), "test": ("t10k", "test")}
_MOST_HEADER_BYTES = 4 + 4 * 255
_MOST_AXES = 32  # of arrays in NumPy 1
_EXPECTED = "an IDX file of images, the beginning of its name, or a folder with files of images and labels"


class Idx(Source):
    """Inputs (n, 1, height, width) for grey images, else as stored; integer targets."""

    def __init__(self, images: Place, labels: Place | None, has_test_data: bool = False) -> None:
        self.name, self.has_test_data = str(images), has_test_data
        self._inputs = _large_compressed(images) or read_idx(images)
        self.files = [images] if labels is None else [images, labels]
        shape = self._inputs.shape
        self._targets = None if labels is None else _read_labels(labels, images, self._inputs)
        self.input_shape = (1, *shape[1:]) if len(shape) == 3 else shape[1:] or (1,)
        self.has_gaps = self._inputs.dtype.kind == "f"
        compressed = [path.name for path in (images, labels) if path is not None and path.suffix == ".gz"]
        if isinstance(self._inputs, CompressedRows):
            self.decoded_arrays = (self._inputs.decoded,)
        elif compressed:
            self.notes = (f"{', '.join(compressed)}: compressed, so every rank reads it completely into memory",)

    def __len__(self) -> int:
        return self._inputs.shape[0] if self._inputs.shape else 0

    def read(self, rows: Indices) -> tuple[np.ndarray, np.ndarray]:
        """Samples at these rows."""
        return self._inputs[rows].reshape(len(rows), *self.input_shape), self.read_targets(rows)

    def read_targets(self, rows: Indices) -> np.ndarray:
        """Labels at these rows."""
        return no_targets(rows) if self._targets is None else np.asarray(self._targets[rows])


def open_source(options: SourceOptions) -> Idx:
    """Images and their labels: a file of images, the beginning of its name, or a folder."""
    without_names(options, "idx")
    images, has_test_data = _find_images(options)
    if options.targets != "read":
        return Idx(images, None, has_test_data)
    name = images.name.replace("images", "labels").replace("idx3", "idx1")
    for labels in (images.parent / its for its in (name, f"{name}.gz", name.removesuffix(".gz"))):
        if labels.name != images.name and labels.is_file():
            return Idx(images, labels, has_test_data)
    raise DataError(f"the labels of {images} are missing: {name} does not exist")


def read_idx(path: Place) -> RowArray:
    """The array in an IDX file, with the shape and dtype of its header: mapped, read by rows from a URL, or read
    completely if it is compressed.

    Raises DataError.
    """
    content = decompressed(str(path), mapped(path)) if path.suffix == ".gz" else None
    if content is None:
        size = num_bytes(path)
        with open_for_small_reads(path) as file:
            head = file.read(_MOST_HEADER_BYTES)
    else:
        size, head = len(content), content[:_MOST_HEADER_BYTES].tobytes()
    magic = head[:4]
    if len(magic) < 4 or magic[:2] != b"\0\0" or magic[2] not in _TYPES:
        raise DataError(f"{path} is not an IDX file: it begins with bytes {magic.hex(' ')}, expected 00 00 and a type")
    dtype, begin = np.dtype(_TYPES[magic[2]]), 4 + 4 * magic[3]
    shape = tuple(np.frombuffer(head[4:begin], ">u4").tolist()) if len(head) >= begin else ()
    expected = begin + math.prod(shape) * dtype.itemsize
    if size != expected:
        raise DataError(
            f"{path} has {size:,} bytes, but its header specifies {expected:,}: {[*shape]} values of "
            f"{dtype.name}; it is truncated or damaged"
        )
    if len(shape) > _MOST_AXES or 0 in shape[1:]:
        raise DataError(f"{path} has the shape {[*shape]}, but needs values in a sample, and at most {_MOST_AXES} axes")
    with reading(str(path)):
        return rows_at(path, begin, shape, dtype) if content is None else content[begin:].view(dtype).reshape(shape)


def _large_compressed(path: Place) -> CompressedRows | None:
    """A .gz file that the ranks of a node decompress once. None for others, also if `read_idx` would refuse them."""
    if path.suffix != ".gz":
        return None
    with reading(str(path)), _decompressing(path, 0) as stream:
        head = stream.read(_MOST_HEADER_BYTES)
    if len(head) < _MOST_HEADER_BYTES or head[:2] != b"\0\0" or head[2] not in _TYPES or head[3] > _MOST_AXES:
        return None
    dtype, begin = np.dtype(_TYPES[head[2]]), 4 + 4 * head[3]
    shape = tuple(np.frombuffer(head[4:begin], ">u4").tolist())
    size = begin + math.prod(shape) * dtype.itemsize
    with reading(str(path)), open_for_small_reads(path) as file:
        file.seek(-4, os.SEEK_END)
        stated_size = int.from_bytes(file.read(4), "little")  # gzip keeps 32 bits of it
    if size < LEAST_SHARED_BYTES or size % 2**32 != stated_size:
        return None
    return CompressedRows(str(path), path, shape, dtype, partial(_decompressing, path, begin))


@contextmanager
def _decompressing(path: Place, start: int) -> Iterator[IO[bytes]]:
    with path.open("rb") as file, gzip.open(file) as stream:
        stream.seek(start)
        yield cast(IO[bytes], stream)


def _read_labels(labels: Place, images: Place, inputs: RowArray) -> np.ndarray:
    targets = read_idx(labels)
    if len(targets.shape) != 1 or targets.dtype.kind not in "ui":
        raise DataError(f"{labels} holds {_described(targets)}, but labels must be one integer per image")
    num_labels = targets.shape[0]
    if inputs.shape[:1] != (num_labels,):
        raise DataError(f"{images} holds {_described(inputs)}, and {labels} {num_labels:,} labels")
    # Labels are small, so one request reads all of them, instead of one for each batch.
    return targets[np.arange(num_labels)] if isinstance(labels, RemotePath) else np.asarray(targets)


def _find_images(options: SourceOptions) -> tuple[Place, bool]:
    """The file of images selected by the options, and whether a folder also contains one for testing."""
    path = place_of(options.path)
    if path.is_file():
        return path, False
    is_folder = path.is_dir()
    folder = path if is_folder else path.parent
    found = _image_files(folder, "" if is_folder else path.name)
    if not found and not is_folder:
        existing(options.path, _EXPECTED)
    of_role = {role: [its for its in found if any(map(its.name.count, names))] for role, names in _ROLE_NAMES.items()}
    names = {file.name.removesuffix(".gz"): file for file in (is_folder and of_role[options.role]) or found}
    if len(names) != 1:  # beside its .gz, the plain file is preferred
        listed = f": {', '.join(sorted(names))}; give the file in data.path" if names else ""
        raise DataError(f"{folder} holds {len(names)} IDX files of images for {options.role}ing{listed}")
    return next(iter(names.values())), is_folder and options.role == "train" and all(of_role.values())


def _image_files(folder: Place, beginning: str) -> list[Place]:
    """Files of images in a folder, a compressed one before the plain one of the same name."""
    if not folder.is_dir():
        return []
    inside: Iterable[Place] = folder.iterdir()
    files = [path for path in inside if path.name.startswith(beginning) and "images" in path.name and path.is_file()]
    return sorted(files, key=lambda path: (path.suffix != ".gz", path.name))


def _described(array: RowArray) -> str:
    return f"values of {array.dtype.name} in shape {[*array.shape]}"
