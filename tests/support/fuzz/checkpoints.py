"""Manifests and tensor files."""

from __future__ import annotations

import hashlib
import io
import json
import shutil
from contextlib import suppress
from math import prod
from pathlib import Path

import numpy as np

from hpctrain.checkpoint import manifest
from hpctrain.checkpoint.cuts import tensor_name
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.checkpoint.tensor_file import WeightFile, encode_tensors, find_tensors
from hpctrain.errors import CheckpointError
from support.fuzz.target import MALFORMED, TESTS, Target, put

STORED = TESTS / "unit/checkpoint/stored_formats/step-00000003"
WITH_FILES = 1
_WEIGHT = np.arange(35, dtype=np.float32).reshape(7, 5)
_STORED_ARRAYS = {"model/a": _WEIGHT, "model/b": -_WEIGHT, "optimizer/a/exp_avg": 2 * _WEIGHT}
_TENSORS = {"a": _WEIGHT[:2, :3], "step": np.array(9), "empty": np.zeros((0, 3), np.float16)}
_LISTED = {name: {"dtype": array.dtype.name, "shape": [*array.shape]} for name, array in _TENSORS.items()}
_FILE = b"".join(encode_tensors(_TENSORS))
_BEGIN = 8 + int.from_bytes(_FILE[:8], "little")


def manifests(folder: Path):
    for version in (2, 3):
        yield 0, (STORED.with_name(manifest.name_of(version)) / manifest.NAME).read_bytes()
    for shape, parts in ([4], [[0, 0, 2], [0, 2, 4]]), ([2, 2], [[0, 0, 1, 0, 2], [0, 1, 2, 0, 1], [0, 1, 2, 1, 2]]):
        yield WITH_FILES, json.dumps({"dtype": "int32", "shape": shape, "parts": parts}).encode()


def _numbered(shape: list[int], dtype: str) -> np.ndarray:
    if not prod(map(float, shape)) < 1000:
        raise ValueError(shape)
    return np.arange(1, 1 + prod(shape)).reshape(shape).astype(dtype if dtype in np.sctypeDict else "int32")


def _with_files(cut: dict, path: Path) -> dict:
    """The manifest of an array with this cut, after its file has been written to match."""
    content = b""
    with suppress(*MALFORMED, CheckpointError):
        array = _numbered(cut["shape"], cut["dtype"])
        boxes = [tuple(map(slice, part[1::2], part[2::2])) for part in cut["parts"]]
        content = b"".join(encode_tensors({tensor_name("model/x", array.shape, box): array[box] for box in boxes}))
    put(path / "model.safetensors", content)
    files = {"model.safetensors": {"bytes": len(content), "sha256": hashlib.sha256(content).hexdigest()}}
    return {**manifest.build(3, 1, files), "arrays": {"model/x": 0}, "cuts": [cut]}


def _with_checksums(fields: dict) -> bytes:
    fields.pop("checksum", None)
    has_head = all(name in fields for name in manifest._HEAD)
    if has_head:
        fields["head_checksum"] = manifest._checksum({name: fields[name] for name in manifest._HEAD[:-1]})
    fields["checksum"] = manifest._checksum(fields)
    return manifest.encode(fields) if has_head else json.dumps(fields).encode()


def read_manifest(options: int, content: bytes, folder: Path) -> None:
    """The content is a manifest for the stored files, or `WITH_FILES` a cut."""
    storage, path = Folder(folder), folder / STORED.name
    if not path.exists():
        shutil.copytree(STORED, path)
    with suppress(*MALFORMED):
        fields = json.loads(content)
        content = _with_checksums(_with_files(fields, path) if options & WITH_FILES else fields)
    put(path / manifest.NAME, content)
    if options & 2:
        assert manifest.next_sequence(storage) > 0
        manifest.is_complete(storage, path.name)
    checkpoint = Checkpoint(storage, path.name)
    if options & 4:
        checkpoint.verify()
    for name, stored in checkpoint.arrays.items():
        values = checkpoint.read(name)
        assert values.shape == stored.shape
        if values.size and name == "model/x":
            assert np.array_equal(values, _numbered(stored.shape, stored.dtype)), "wrong values"
        elif values.size and name in _STORED_ARRAYS:
            assert np.array_equal(values, _STORED_ARRAYS[name][tuple(map(slice, values.shape))]), "wrong values"
        elif not values.size:
            assert sum(map(len, encode_tensors({"exported": values}))) > 8


def tensor_files(folder: Path):
    return [(0, _FILE[8:_BEGIN]), (0, _FILE[8:_BEGIN].replace(b"F16", b"BF16")), (7, _FILE)]


def read_tensor_file(options: int, content: bytes, folder: Path) -> None:
    """The content is the header, or with the options 7 the whole file."""
    if options & 7 != 7:
        content = len(content).to_bytes(8, "little") + content + _FILE[_BEGIN:]
    begin = 8 + int.from_bytes(content[:8], "little")
    with suppress(ValueError):  # `Checkpoint` makes a message of it
        for name, position in find_tensors(io.BytesIO(content), _LISTED).items():
            assert begin <= position <= len(content) - _TENSORS[name].nbytes
    file = WeightFile(put(folder / "model.safetensors", content))
    header = json.loads(content[8:begin])
    for name, shape in file.shapes.items():
        values = file.read(name)
        assert values.shape == shape == tuple(header[name]["shape"])
        stored = values.ravel().view(np.uint16)[1::2] if header[name]["dtype"] == "BF16" else values
        assert stored.tobytes() == content[begin:][slice(*header[name]["data_offsets"])], "wrong values"
        if options & 8 and shape:
            box = tuple(slice(length // 2, length) for length in shape)
            assert file.read(name, box).tobytes() == values[box].tobytes(), "wrong values"


TARGETS = (Target(read_manifest, manifests, 5), Target(read_tensor_file, tensor_files, 26))
