"""Exports the weights of a checkpoint to one safetensors file, which other programs can read."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.checkpoint.tensor_file import encode_tensors, num_bytes
from hpctrain.errors import CheckpointError
from hpctrain.layout.shards import whole
from hpctrain.whole_file import room_for, whole_file, why_not_written


class _Array:
    """Implements `Values`: an array of a checkpoint, whose parts are read when they are requested."""

    def __init__(self, checkpoint: Checkpoint, name: str) -> None:
        stored = checkpoint.arrays[name]
        self.shape, self.dtype = stored.shape, np.dtype(stored.dtype)
        self._checkpoint, self._name = checkpoint, name

    def __getitem__(self, rows: Any) -> np.ndarray:
        first = (slice(*rows.indices(self.shape[0])[:2]),) if self.shape else ()
        return self._checkpoint.read(self._name, (*first, *whole(self.shape[1:])))


def export(checkpoint: Checkpoint, path: Path) -> int:
    """Write the model's arrays to a new file at `path`, with the names of its state_dict(); returns their number.

    Raises CheckpointError if the file cannot be written.
    """
    arrays = {name: _Array(checkpoint, f"model/{name}") for name in checkpoint.names("model")}
    try:
        with whole_file(path) as file:
            file.writelines(encode_tensors(arrays))
    except OSError as error:
        needed, why = sum(map(num_bytes, arrays.values())), why_not_written(error, path)
        raise CheckpointError(f"cannot write {path}: {why}; {room_for(path, needed, why)}") from error
    return len(arrays)
