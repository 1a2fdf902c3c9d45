"""Exports the weights of a checkpoint to one safetensors file, which other programs can read."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.base.whole_file import room_for, whole_file, why_not_written
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.checkpoint.tensor_file import WeightFile, encode_tensors, num_bytes
from hpctrain.checkpoint.weights import TreeTensor, tree_tensors, weight_arrays
from hpctrain.errors import CheckpointError
from hpctrain.layout.shards import whole

_TARGETS = "hpctrain.normalize_targets"  # an optional key of the file's metadata


class _Array:
    """Implements `Values`: an array of a checkpoint, whose parts are read when they are requested."""

    def __init__(self, checkpoint: Checkpoint, name: str) -> None:
        stored = checkpoint.arrays[name]
        self.shape, self.dtype = stored.shape, np.dtype(stored.dtype)
        self._checkpoint, self._name = checkpoint, name

    def __getitem__(self, rows: Any) -> np.ndarray:
        first = (slice(*rows.indices(self.shape[0])[:2]),) if self.shape else ()
        return self._checkpoint.read(self._name, (*first, *whole(self.shape[1:])))


def _widened(checkpoint: Checkpoint, tensor: TreeTensor) -> np.ndarray:
    """float32 for the bytes of a tensor of 16 bits."""
    stored = checkpoint.read(tensor.array)
    if tensor.dtype == "bfloat16":
        return (stored.view(np.uint16).astype(np.uint32) << np.uint32(16)).view(np.float32).reshape(tensor.shape)
    return stored.view(np.float16).astype(np.float32).reshape(tensor.shape)


def complex128_arrays(checkpoint: Checkpoint, tracked: str = "") -> dict[str, tuple[int, ...]]:
    """The shapes of the model's arrays that an export rounds to complex64, because safetensors has no complex128."""
    kinds: dict[str, Any] = {
        name: checkpoint.arrays[array] for name, array in weight_arrays(checkpoint, tracked=tracked).items()
    }
    kinds |= tree_tensors(checkpoint, tracked)
    return {name: tuple(kind.shape) for name, kind in kinds.items() if kind.dtype == "complex128"}


def export(
    checkpoint: Checkpoint, path: Path, *, ema: bool = True, tracked: str = "", has_standard_targets: bool = False
) -> int:
    """Write the model's arrays to a new file at `path`, with the names of its state_dict(); returns their number.

    `ema`, `tracked`: see `weight_arrays`. Raises CheckpointError if the file cannot be written.
    """
    stored = weight_arrays(checkpoint, ema=ema, tracked=tracked)
    arrays: dict[str, Any] = {name: _Array(checkpoint, array) for name, array in stored.items()}
    for name, tensor in tree_tensors(checkpoint, tracked).items():
        if tensor.dtype in ("bfloat16", "float16") and tensor.array == stored[name]:
            arrays[name] = _widened(checkpoint, tensor)
    for name, shape in complex128_arrays(checkpoint, tracked).items():
        arrays[name] = checkpoint.read(stored[name]).view(np.complex128).reshape(shape).astype(np.complex64)
    try:
        with whole_file(path) as file:
            file.writelines(encode_tensors(arrays, metadata={_TARGETS: "standard"} if has_standard_targets else {}))
    except OSError as error:
        needed, why = sum(map(num_bytes, arrays.values())), why_not_written(error, path)
        raise CheckpointError(f"cannot write {path}: {why}; {room_for(path, needed, why)}") from error
    return len(arrays)


def predicts_standard_targets(path: Path) -> bool:
    """Whether this is an export of a model that has learned values in units of their deviation."""
    try:
        return WeightFile(path).metadata.get(_TARGETS) == "standard"
    except CheckpointError:  # it may be a run directory; the load of the weights reports a damaged file
        return False
