"""The checkpoints of a run: when one is due, writing it, and finding the one to continue from."""

from __future__ import annotations

import time
from collections.abc import Generator, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from hpctrain.checkpoint import reader
from hpctrain.checkpoint.publish import begin, publish
from hpctrain.checkpoint.snapshot import CheckpointSnapshot
from hpctrain.checkpoint.storage import Location, Storage
from hpctrain.checkpoint.write import write
from hpctrain.comm.communicator import Communicator
from hpctrain.errors import CheckpointError, SettingsError
from hpctrain.job.settings import Checkpoint
from hpctrain.run_dir.run_dir import RunDir

Snapshots = Generator[CheckpointSnapshot, None, None]
"""They copy nothing, so write each one, or keep it `detached`, before you take the next. All ranks, to the end."""


@dataclass
class CheckpointSaver:
    """Writes checkpoints. All ranks create one.

    Attributes:
        settings: how often to save, and how many to keep.
        storage: where they are written.
        comm: all ranks.
        saved_step: the step of the newest one; -1 before the first.
    """

    settings: Checkpoint
    storage: Storage
    comm: Communicator
    saved_step: int = field(default=-1, init=False)

    def __post_init__(self) -> None:
        self._saved_at = time.monotonic()

    def is_due_by_steps(self, step: int) -> bool:
        """Whether a checkpoint is due after this number of steps; the same on all ranks."""
        every = self.settings.every_steps
        return bool(every) and step % every == 0

    def is_due_by_time(self) -> bool:
        """Whether a checkpoint is due by time. Only rank 0 looks at its clock; the others learn it from its vote."""
        minutes = self.settings.every_minutes
        return bool(minutes) and self.comm.rank == 0 and time.monotonic() - self._saved_at >= 60 * minutes

    def save(self, step: int, state: Mapping[str, Any], snapshots: Snapshots) -> Location:
        """Save a checkpoint in three steps: snapshot, write, publish. Returns where it is. All ranks.

        `state`: its numbers and strings. Raises, on every rank, CheckpointError if it cannot be written, and
        NonFiniteLossError if weights are not finite.
        """
        self._saved_at = time.monotonic()
        draft = begin(self.comm, self.storage, step, {"step": step, **state})
        with closing(snapshots):
            written = list(map(partial(write, draft), snapshots))  # a loop's variable would keep the previous one alive
        location = publish(self.comm, draft, written, self.settings.keep)
        self.saved_step = step
        return location


def find_checkpoint(
    resume: str, run_dir: RunDir, comm: Communicator
) -> tuple[reader.Checkpoint | None, tuple[str, ...]]:
    """The checkpoint to continue from, the same on every rank, and notes for the user about others. All ranks.

    With "auto" and no checkpoint, training starts from the beginning. Raises CheckpointError, on every rank, if there
    are checkpoints but none can be read, or the requested one cannot be read.
    """
    if resume == "no":
        if comm.gather_objects(comm.rank == 0 and run_dir.has_checkpoint)[0]:
            raise SettingsError(
                f"{run_dir.path} already holds checkpoints of a run: continue it with run.resume=auto, "
                "or give another run.dir"
            )
        return None, ()
    if resume != "auto":
        return reader.read(Path(resume), comm), ()
    checkpoint, problems = reader.newest(run_dir.storage, comm)
    if checkpoint is None and problems:
        raise CheckpointError("no readable checkpoint: " + "; ".join(problems))
    if checkpoint is None:
        return None, (f"there is no checkpoint in {run_dir.path} yet: the run starts from the beginning",)
    return checkpoint, tuple(problems)
