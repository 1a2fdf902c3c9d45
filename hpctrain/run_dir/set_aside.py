"""A run that goes back keeps what came later, as a run directory of its own: RUN/set-aside/1, and so on.

So the checkpoints in a directory are one line of history, and neither a save nor retention meets those of another.
"""

from __future__ import annotations

import shutil
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from hpctrain.base.whole_file import link_or_copy, why_not_written
from hpctrain.checkpoint import best, manifest
from hpctrain.errors import CheckpointError
from hpctrain.run_dir.identity import RunIdentity
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.security.keys import WRAPPED_KEY


def later_checkpoints(run_dir: RunDir, step: int) -> list[str]:
    """The names of those beyond this step, damaged or not, from the oldest."""
    return sorted(name for name in run_dir.storage.names() if int(manifest.step_of(name)) > step)


def set_aside(run_dir: RunDir, step: int, *, ends_line: bool) -> Path:
    """Move the checkpoints after `step` and the results to a new run directory, and return that. Holder of the lock.

    `ends_line`: whether the run's id goes with them. The newest checkpoint leaves last, so that after an interruption
    the run is still where it was. Raises CheckpointError.
    """
    numbers = [int(earlier.path.name) for earlier in run_dir.set_aside_runs()]
    aside = RunDir(run_dir.set_aside / str(max(numbers, default=0) + 1))
    later, identity = later_checkpoints(run_dir, step), RunIdentity.read(run_dir)
    try:
        aside.checkpoints.mkdir(parents=True)
        _copy_shared_files(run_dir, aside, later)
        if identity and ends_line:
            identity.at(aside).write(aside)
        moved = [run_dir.checkpoints / name for name in later]
        moved += [run_dir.summary, run_dir.steps, run_dir.curves, run_dir.pipeline, run_dir.trace]
        for path in filter(Path.exists, moved):
            path.rename(aside.path / path.relative_to(run_dir.path))
        best.forget_after(run_dir.checkpoints, step)
    except OSError as error:
        raise CheckpointError(
            f"the later part of the run cannot be set aside in {aside.path}: {why_not_written(error, aside.path)}"
        ) from error
    return aside.path


def _copy_shared_files(run_dir: RunDir, aside: RunDir, later: Collection[str]) -> None:
    """What both lines need. That includes an early best checkpoint, which the new line may prune."""
    files = [run_dir.job, run_dir.identity, run_dir.backup, *run_dir.backed_up, *run_dir.dashboard_ids]
    files += [run_dir.checkpoints / WRAPPED_KEY, *best.marker_files(run_dir.checkpoints)]
    for path in filter(Path.is_file, files):
        copy = aside.path / path.relative_to(run_dir.path)
        copy.parent.mkdir(exist_ok=True)
        shutil.copyfile(path, copy)
    for path in run_dir.privacy:  # the ledger knows the steps after the last checkpoint
        with suppress(FileNotFoundError, PermissionError):
            content, copy = path.read_bytes(), aside.path / path.name
            copy.touch(0o600)
            copy.write_bytes(content)
    for name in best.kept_names(run_dir.checkpoints):
        if name not in later and (run_dir.checkpoints / name).is_dir():
            shutil.copytree(run_dir.checkpoints / name, aside.checkpoints / name, copy_function=link_or_copy)
