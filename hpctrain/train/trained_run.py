"""Finds a checkpoint of a run, its settings and the preparation of its data, without writing anything."""

from __future__ import annotations

import gc
import json
import sys
from collections.abc import Mapping
from pathlib import Path

import numpy as np

from hpctrain.base.fresh_files import afresh
from hpctrain.base.printable import say, shell_line
from hpctrain.checkpoint import manifest
from hpctrain.checkpoint.best import best_name
from hpctrain.checkpoint.reader import Checkpoint, newest, read
from hpctrain.comm.communicator import Communicator
from hpctrain.data.fingerprint import is_preparation_of
from hpctrain.data.first_release import as_first_release, check_class_order
from hpctrain.data.open import open_data
from hpctrain.data.preparation_file import from_state, read_arrays
from hpctrain.errors import CheckpointError, DataError, InputError
from hpctrain.job.record import JobRecord, read_record
from hpctrain.layout.rank_group import RankGroup
from hpctrain.run_dir.find_run import find_run
from hpctrain.run_dir.moved_paths import with_present_paths
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.train.weights_origin import run_dir_of

_ATTEMPTS = 5  # a run that trains may replace a checkpoint between its choice and its opening


def locate_run(run: str | Path) -> tuple[RunDir, Path | None]:
    """Return the run directory that `load_model` takes this for, and the checkpoint if it names one."""
    path = afresh(Path(run).expanduser())
    has_files = (path / manifest.NAME).exists() and (path / manifest.STATE).exists()
    if has_files or path.match("checkpoints/step-*"):
        return run_dir_of(path) or RunDir(path), path.resolve()  # a checkpoint that was copied alone stands for its run
    return find_run(str(run), is_trained=True), None


def read_checkpoint(
    run_dir: RunDir, which: Path | str, comm: Communicator, node: Communicator | None = None
) -> tuple[Checkpoint, list[str]]:
    """Verify the checkpoint "best", "last", of a step or at a path; return it with notes on damaged ones. All ranks.

    Its weights stay readable if the run removes it afterwards. `node`: see `reader.verified`.
    Raises InputError and CheckpointError.
    """
    ranks = RankGroup(comm.rank, comm.size, comm.gather_objects)
    for _ in range(_ATTEMPTS - 1):
        names = ranks.once(run_dir.storage.names)
        try:
            return _read_checkpoint(run_dir, which, comm, node, ranks)
        except (CheckpointError, InputError):
            if names == ranks.once(run_dir.storage.names):
                raise
    return _read_checkpoint(run_dir, which, comm, node, ranks)


def _read_checkpoint(
    run_dir: RunDir, which: Path | str, comm: Communicator, node: Communicator | None, ranks: RankGroup
) -> tuple[Checkpoint, list[str]]:
    if which == "last":
        checkpoint, problems = newest(run_dir.storage, comm, node, only_weights=True)
        if checkpoint is None:
            raise InputError("; ".join(problems) or f"{run_dir.path} has no checkpoint")
    else:
        checkpoint = read(ranks.once(lambda: _path_of(run_dir, which)), comm, run_dir.key, node, only_weights=True)
        problems = []
    ranks.each(checkpoint.hold_weights)
    return checkpoint, [*problems, *checkpoint.notes]


def _path_of(run_dir: RunDir, which: Path | str) -> Path:
    if isinstance(which, Path):
        return which
    if which == "best":
        return run_dir.checkpoints / best_name(run_dir.checkpoints)
    names = sorted(run_dir.storage.names())
    if manifest.name_of(int(which)) not in names:
        steps = ", ".join(map(manifest.step_of, names[-20:])) or "none"
        raise InputError(f"{run_dir.path} has no checkpoint of step {which}; it has {steps}")
    return run_dir.checkpoints / manifest.name_of(int(which))


def refuse_script(run_dir: RunDir, record: JobRecord) -> None:
    """Raise InputError for a run whose model only its own script can create."""
    if record.script:
        command = shell_line(["hpctrain", "checkpoint", "export", str(run_dir.path), "model.safetensors"])
        raise InputError(
            f"{run_dir.path} is the run of a script, and only that can create its model: write the weights with "
            f"`{command}`, and load them with safetensors.torch.load_file() and load_state_dict()"
        )


def record_of(run_dir: RunDir, checkpoint: Checkpoint) -> JobRecord:
    """The job.json of the run, or else its copy in the checkpoint."""
    if run_dir.job.exists():
        return run_dir.authentic_record()
    if content := checkpoint.state.get("run", {}).get("record"):
        return read_record(run_dir.job, json.dumps(content))
    raise DataError(f"{checkpoint.path} needs the {run_dir.job.name} of its run directory, which names the model")


def trained_preparation(run_dir: RunDir, record: JobRecord, checkpoint: Checkpoint) -> Mapping[str, np.ndarray]:
    """The preparation in the checkpoint, or else that of its run."""
    if "preparation" in checkpoint.state:
        return from_state(checkpoint.state["preparation"], str(checkpoint.path))
    arrays = _preparation_of_run(run_dir, record, checkpoint)
    if not is_preparation_of(checkpoint.state.get("data", {}), arrays):
        say(
            f"hpctrain: {checkpoint.path} was trained with other classes, categories or scaling than its run has now, "
            "so predictions may be wrong",
            file=sys.stderr,
        )
    return arrays


def _preparation_of_run(run_dir: RunDir, record: JobRecord, checkpoint: Checkpoint) -> Mapping[str, np.ndarray]:
    """The content of preparation.npz. For a run of the first release, which wrote none, it is found from the data."""
    if run_dir.preparation.exists():
        return read_arrays(run_dir.preparation, run_dir.key)
    job = with_present_paths(record).job()
    try:
        settings = as_first_release(job.data) if record.is_of_first_release else job.data
        data = open_data(
            settings,
            dtype=job.training.dtype,
            rank=0,
            size=1,
            gather=lambda value: [value],
            predicts=job.predicts,
            for_images=job.sees_images,
        )
        if len(data.train) != checkpoint.state.get("samples"):
            raise DataError(
                f"there are {len(data.train):,} training samples, and were {checkpoint.state.get('samples')}"
            )
        if record.is_of_first_release:
            check_class_order(data.preparation)
    except DataError as error:
        raise DataError(
            f"{run_dir.path} has no {run_dir.preparation.name}, so its model needs the data that it was trained on, "
            f"at their path or beside the run directory: {error}"
        ) from error
    preparation = data.preparation
    del data
    gc.collect()  # closes the files: while ours is open, HDF5 would not let the caller open it with a lock
    return preparation
