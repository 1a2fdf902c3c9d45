"""Files of arrays in the safetensors format, written and read piece by piece.

Its library needs all arrays in memory to write a file, and a path on a disk to read a part of one.
"""

from __future__ import annotations

import errno
import json
import os
from collections.abc import Iterator, Mapping, Sequence
from io import BufferedIOBase
from math import prod
from operator import index
from pathlib import Path
from typing import Any, BinaryIO, Protocol, TypeGuard, cast

import numpy as np

from hpctrain.errors import CheckpointError
from hpctrain.layout.shards import Slices, whole

PIECE_BYTES = 2**20
"""Size of the pieces in which an array is read, checked, hashed and written: small enough for the caches."""

_METADATA = "__metadata__"
_MOST_HEADER_BYTES = 100_000_000  # as in the safetensors library
_CODES = ("BOOL", "U8", "I8", "U16", "I16", "F16", "U32", "I32", "F32", "U64", "I64", "F64", "C64")
_DTYPES = frozenset(np.dtype(letter).name for letter in "?BbHheIifQqdFD")


class Values(Protocol):
    """An array that can be read in parts, like a NumPy array; it may be elsewhere, e.g. on a GPU."""

    @property
    def shape(self) -> tuple[int, ...]:
        """Shape of the whole array."""

    @property
    def dtype(self) -> np.dtype[Any]:
        """Dtype of the returned values."""

    def __getitem__(self, rows: Any, /) -> np.ndarray:
        """Slices of the first dims, or `...`."""


class GpuValues(Values, Protocol):
    """`Values` that may be on a GPU. Their `gpu_library` is then "torch" or "cupy", and otherwise empty."""

    gpu_library: str

    def part(self, index: Any, /) -> Any:
        """Return the same as `self[index]`, but on the GPU, and perhaps still in half precision."""


def is_on_gpu(values: Values) -> TypeGuard[GpuValues]:
    """Whether reading them waits for a GPU."""
    return bool(getattr(values, "gpu_library", ""))


def encode_header(
    tensors: Mapping[str, Values], codes: Mapping[str, str] | None = None, metadata: Mapping[str, str] | None = None
) -> tuple[bytes, list[str]]:
    """Return the first bytes of a file with these arrays, and their names in the order in which they must follow.

    Raises CheckpointError for a dtype or a name that the format does not support. `codes`: "BF16" for arrays with its
    bits.
    """
    if _METADATA in tensors:
        raise CheckpointError(f'a tensor cannot be called "{_METADATA}": safetensors reserves this name')
    # Same order as in the safetensors library: with the widest dtypes first, all arrays are aligned.
    names = sorted(tensors, key=lambda name: (-tensors[name].dtype.itemsize, name))
    header: dict[str, object] = {_METADATA: {"format": "pt", **(metadata or {})}}
    offset = 0
    for name in names:
        array = tensors[name]
        end = offset + num_bytes(array)
        code, shape = _as_stored(array.dtype, array.shape)
        header[name] = {"dtype": (codes or {}).get(name, code), "shape": shape, "data_offsets": [offset, end]}
        offset = end
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text, names


def encode_tensors(
    tensors: Mapping[str, Values], codes: Mapping[str, str] | None = None, metadata: Mapping[str, str] | None = None
) -> Iterator[memoryview]:
    """Yield all bytes of such a file, in pieces."""
    header, names = encode_header(tensors, codes, metadata)
    yield memoryview(header)
    for name in names:
        for piece in _pieces(tensors[name]):
            plain = np.ascontiguousarray(piece, piece.dtype.newbyteorder("<"))
            yield plain.reshape(-1).view(np.uint8).data


def find_tensors(file: BinaryIO, expected: Mapping[str, Mapping[str, Any]]) -> dict[str, int]:
    """The position of each tensor in a file. `expected`: the name of its NumPy "dtype", and its "shape".

    Raises OSError, and ValueError with the end of a sentence about the file if it does not have just these tensors.
    """
    length = int.from_bytes(file.read(8), "little")
    try:
        header = json.loads(file.read(length if length <= _MOST_HEADER_BYTES else 0))
        header.pop(_METADATA, None)
        found = {key: (tensor["dtype"], tensor["shape"]) for key, tensor in header.items()}
        spans = {key: range(*tensor["data_offsets"]) for key, tensor in header.items()}
    except (AttributeError, LookupError, RecursionError, TypeError, ValueError):
        raise ValueError("is damaged: it has no valid header") from None
    listed = {key: _as_stored(tensor["dtype"], tensor["shape"]) for key, tensor in expected.items()}
    if found != listed:
        raise ValueError(f"contains tensors {found}, but the manifest lists {listed}")
    end = file.seek(0, os.SEEK_END) - 8 - length
    for key, span in spans.items():
        size = prod(expected[key]["shape"]) * np.dtype(expected[key]["dtype"]).itemsize
        if not 0 <= span.start <= span.start + size == span.stop <= end:
            raise ValueError(f"is damaged: its header has no valid position for {key}")
    return {key: 8 + length + span.start for key, span in spans.items()}


class WeightFile:
    """A safetensors file of any program, of which parts are read. bfloat16 becomes float32.

    Attributes:
        shapes: of its tensors, by name.
        metadata: the texts in its header.
    """

    def __init__(self, path: Path) -> None:
        """Raises CheckpointError if it cannot be read, or has another format."""
        self._path, self.shapes = path, {}
        self._places: dict[str, tuple[str, np.dtype[Any], int]] = {}
        try:
            with path.open("rb") as file:
                length = int.from_bytes(file.read(8), "little")
                header = json.loads(file.read(length if length <= _MOST_HEADER_BYTES else 0))
                end = file.seek(0, os.SEEK_END) - 8 - length
            self.metadata = dict(header.pop(_METADATA, None) or {})
            for name, tensor in header.items():
                code, (start, stop) = tensor["dtype"], map(index, tensor["data_offsets"])
                if code not in (*_CODES, "BF16"):
                    raise CheckpointError(f"{path}: {name} has the dtype {code}: save it in float32")
                dtype = np.dtype({"BOOL": "?", "BF16": "<u2"}.get(code) or f"<{code[0].lower()}{int(code[1:]) // 8}")
                check_array("float32" if code == "BF16" else dtype.name, tensor["shape"])
                self.shapes[name], self._places[name] = tuple(tensor["shape"]), (code, dtype, 8 + length + start)
                if not 0 <= start <= start + prod(tensor["shape"]) * dtype.itemsize == stop <= end:
                    raise CheckpointError(f"{path} is damaged or incomplete: it has no room for {name}")
        except OSError as error:
            raise CheckpointError(f"{path} cannot be read: {error.strerror}") from None
        except (AttributeError, LookupError, RecursionError, TypeError, ValueError):
            raise CheckpointError(f"{path} is no safetensors file: it has no valid header") from None

    def read(self, name: str, slices: Slices | None = None, *, flat: bool = False) -> np.ndarray:
        """A new array with a part of a tensor, or all of it. `flat`: as if it had one dim. Raises CheckpointError."""
        (code, dtype, position), shape = self._places[name], self.shapes[name]
        if flat:
            shape = (prod(shape),)
        box = whole(shape) if slices is None else slices
        values = np.empty([cut.stop - cut.start for cut in box], dtype)
        try:
            with self._path.open("rb") as file:
                read_box(file, position, shape, box, values)
        except OSError as error:
            raise CheckpointError(f"{self._path} cannot be read: {error.strerror}") from None
        return np.asarray(values.astype(np.uint32) << np.uint32(16)).view(np.float32) if code == "BF16" else values


def read_box(file: BinaryIO, position: int, shape: tuple[int, ...], box: Slices, into: np.ndarray) -> None:
    """Fill `into` with a box of the tensor of this shape at `position`. Raises OSError.

    Only the rows of the box are read, and at most one piece is in memory besides `into`.
    """
    if not into.size:
        return
    row_bytes = prod(shape[1:]) * into.itemsize
    position += box[0].start * row_bytes if box else 0
    if into.shape[1:] == shape[1:] and into.flags.c_contiguous:
        file.seek(position)
        if cast(BufferedIOBase, file).readinto(into.reshape(-1).view(np.uint8).data) != into.nbytes:
            raise OSError(errno.EIO, "it has become shorter")
    elif row_bytes > PIECE_BYTES:
        for row in range(len(into)):
            read_box(file, position + row * row_bytes, shape[1:], box[1:], into[row, ...])
    else:
        for start in range(0, len(into), PIECE_BYTES // row_bytes):
            rows = into[start : start + PIECE_BYTES // row_bytes]
            piece = np.empty((len(rows), *shape[1:]), into.dtype)
            read_box(file, position + start * row_bytes, piece.shape, whole(piece.shape), piece)
            rows[...] = piece[:, *box[1:]]


def check_array(dtype: str, shape: Sequence[int]) -> None:
    """Raise TypeError or ValueError unless an array can have this dtype and shape, which come from a file."""
    if dtype not in _DTYPES or not isinstance(shape, list | tuple) or min(shape, default=0) < 0:
        raise ValueError("no array has this dtype and shape")
    np.ndarray(shape, dtype, bytes(16), strides=[0] * len(shape))  # NumPy's own limits, without any memory


def num_bytes(array: Values) -> int:
    """The size of the complete array."""
    return prod(array.shape) * array.dtype.itemsize


def _as_stored(dtype: Any, shape: Sequence[int]) -> tuple[str, list[int]]:
    """The code and the shape in a header. safetensors has no complex128, so such numbers are pairs of float64."""
    if np.dtype(dtype).name == "complex128":
        return "F64", [*shape, 2]
    return code_of(dtype), [*shape]


def code_of(dtype: Any) -> str:
    """The name of a NumPy dtype in safetensors: "F32" for "float32". Raises CheckpointError if there is none."""
    its = np.dtype(dtype)
    code = "BOOL" if its.kind == "b" else f"{its.kind.upper()}{8 * its.itemsize}"
    if code not in _CODES:
        raise CheckpointError(f"a checkpoint cannot contain an array of {its}")
    return code


def _pieces(array: Values) -> Iterator[np.ndarray]:
    if not array.shape:
        yield np.asarray(array[...])
        return
    row_bytes = prod(array.shape[1:]) * array.dtype.itemsize
    rows = max(1, PIECE_BYTES // row_bytes if row_bytes else array.shape[0])
    for start in range(0, array.shape[0], rows):
        yield array[start : start + rows]
