"""What the checkpoint that a job starts from says about the meaning of its weights.

The state of a job's checkpoint has one of these entries, unless its task has that in its `state_dict()`:

    preparation   see `preparation_file.to_state`
    pretrained    see `PretrainedTask.describe_model`
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

import numpy as np

from hpctrain.checkpoint import manifest
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.checkpoint.weights import tree_prefix
from hpctrain.data.fingerprint import is_preparation_of
from hpctrain.data.preparation_file import from_state, read_arrays
from hpctrain.errors import CheckpointError, DataError
from hpctrain.layout.rank_group import RankGroup
from hpctrain.run.run import Run
from hpctrain.run.saving.model_state import ArraysBelow
from hpctrain.run.saving.state_tree import decode
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.security.keyring import Keyring
from hpctrain.security.keys import read_wrapped

T = TypeVar("T")


def read_origin(run: Run, initial_weights: str, read: Callable[[Checkpoint], T]) -> T | None:
    """The result of `read` for the resumed checkpoint, or that of the initial weights; None without one. All ranks."""
    checkpoint, ranks = run.checkpoint, run.session.world.ranks
    if checkpoint is not None:
        return ranks.once(lambda: read(checkpoint))
    if initial_weights:
        return ranks.once(lambda: _read_initial(Path(initial_weights), read))
    return None


def _read_initial(path: Path, read: Callable[[Checkpoint], T]) -> T | None:
    """Damage is left to `load_initial_weights`, which verifies every byte."""
    is_checkpoint = (path / manifest.NAME).exists()
    folder = path.parent if is_checkpoint else RunDir(path).checkpoints
    if not folder.is_dir():
        return None
    storage = Folder(folder, read_wrapped(folder, Keyring.current().source))
    names = [path.name] if is_checkpoint else manifest.newest_first(storage)
    for name in names:
        with suppress(CheckpointError, DataError):
            return read(Checkpoint(storage, name))
    return None


def run_dir_of(checkpoint: Path) -> RunDir | None:
    """The run directory that holds a checkpoint; None for one that was copied elsewhere."""
    # The folder of checkpoints may be a link to another disk, or the path may be a link to a checkpoint.
    for path in (checkpoint.absolute(), checkpoint.resolve()):
        run_dir = RunDir(path.parent.parent)
        if run_dir.checkpoints == path.parent:
            return run_dir
    return None


def preparation_of(checkpoint: Checkpoint) -> Mapping[str, np.ndarray] | None:
    """How samples were prepared for the weights; None if that is not known. Raises InputError."""
    if "preparation" in checkpoint.state:
        return from_state(checkpoint.state["preparation"], str(checkpoint.path))
    # An older run has only preparation.npz, which every start has replaced.
    run_dir = run_dir_of(Path(str(checkpoint.path)))
    if run_dir is None or not run_dir.preparation.exists():
        return None
    try:
        arrays = read_arrays(run_dir.preparation, read_wrapped(run_dir.checkpoints, Keyring.current().source))
    except DataError:
        return None
    return arrays if is_preparation_of(checkpoint.state.get("data", {}), arrays) else None


def pretrained_of(checkpoint: Checkpoint) -> Mapping[str, Any]:
    """The entry "pretrained". If a checkpoint lacks it, only the classes are known, from the state of the task."""
    state = checkpoint.state
    if checkpoint.base:
        return {**state["pretrained"], manifest.FROZEN_BASE: checkpoint.base.entry}
    if "pretrained" in state:
        return dict(state["pretrained"])
    if "task" in state.get("tracked", {}).get("objects", {}):
        task = decode(ArraysBelow(checkpoint, tree_prefix(checkpoint, "task")).read)
        if isinstance(task, dict) and isinstance(task.get("classes"), list):
            return {"classes": [*map(str, task["classes"])]}
    return {}


def state_of_task(checkpoint: Checkpoint) -> Mapping[str, Any]:
    """The saved `state_dict()` of a task, which stays in the node's memory for its loading; empty if there is none."""
    if "task" not in checkpoint.state.get("tracked", {}).get("objects", {}):
        return {}
    arrays = ArraysBelow(checkpoint, tree_prefix(checkpoint, "task"))
    arrays.expect_second_read("")
    state = decode(arrays.read)
    return state if isinstance(state, dict) else {}


def with_base_folder(checkpoint: Checkpoint, pretrained: str, ranks: RankGroup, *, is_given: bool) -> Mapping[str, Any]:
    """Return `pretrained_of`, with the "folder" of the frozen base if there is one. All ranks; raises ModelError.

    `pretrained`: the setting. `is_given`: by the user, and not by the record of the run.
    """
    saved = ranks.once(lambda: pretrained_of(checkpoint))
    if checkpoint.base is None:
        return saved
    if is_given and pretrained != saved["name"]:
        return {**saved, "folder": checkpoint.base.use(Path(pretrained), ranks)}
    return {**saved, "folder": checkpoint.base.find(ranks, pretrained)}
