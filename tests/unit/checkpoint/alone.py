"""Checkpoints of one process, for tests: arrays by kind and name."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.checkpoint import reader
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.publish import save
from hpctrain.comm.solo import Solo
from hpctrain.layout.shards import Shard, whole

Kinds = Mapping[str, Mapping[str, np.ndarray]]


def write(directory: Path, step: int, kinds: Kinds, state: Mapping[str, Any]) -> Path:
    """Returns where the checkpoint is."""
    held = [
        (Shard(f"{kind}/{name}", array.shape, whole(array.shape), (0,)), array)
        for kind, arrays in kinds.items()
        for name, array in arrays.items()
    ]
    return Path(save(Solo(), Folder(directory), step, state, held))


def read(path: Path) -> reader.Checkpoint:
    """Every byte is verified."""
    return reader.read(path, Solo())


def newest(directory: Path) -> tuple[reader.Checkpoint | None, list[str]]:
    """See `reader.newest`."""
    return reader.newest(Folder(directory), Solo())
