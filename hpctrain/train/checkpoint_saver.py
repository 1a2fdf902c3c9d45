"""The checkpoints of a run: when one is due, and what it contains."""

from __future__ import annotations

import time
from collections.abc import Generator, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from hpctrain.checkpoint.publish import begin, publish
from hpctrain.checkpoint.snapshot import CheckpointSnapshot, take_snapshot
from hpctrain.checkpoint.storage import Location, Storage
from hpctrain.checkpoint.write import write
from hpctrain.errors import NonFiniteLossError
from hpctrain.job.settings import Checkpoint
from hpctrain.parallel.state import Segment, shards
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.train.step import ADVICE


@dataclass
class CheckpointSaver:
    """Writes checkpoints. All ranks create one.

    Attributes:
        settings: how often to save, and how many to keep.
        storage: where they are written.
        synchronizer: how ranks divide the work.
        state: the other entries of a checkpoint besides its step, which identify the run.
        saved_step: the step of the newest one; -1 before the first.
    """

    settings: Checkpoint
    storage: Storage
    synchronizer: Synchronizer
    state: Mapping[str, Any]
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
        is_first = self.synchronizer.plan.world.rank == 0
        return bool(minutes) and is_first and time.monotonic() - self._saved_at >= 60 * minutes

    def save(self, step: int, epoch: Mapping[str, float] | None = None) -> Location:
        """Save a checkpoint in three steps: snapshot, write, publish. Returns where it is. All ranks.

        `epoch` has sums over the samples of this epoch so far: see `Trainer`. Raises, on every rank, CheckpointError if
        it cannot be written, and NonFiniteLossError if weights are not finite.
        """
        self._saved_at, comm = time.monotonic(), self.synchronizer.plan.world.comm
        draft = begin(comm, self.storage, step, {"step": step, "epoch": epoch or {}, **self.state})
        with closing(self.snapshots()) as snapshots:
            written = list(map(partial(write, draft), snapshots))  # a loop's variable would keep the previous one alive
        try:
            location = publish(comm, draft, written, self.settings.keep)
        except NonFiniteLossError as error:
            error.args = (f"{error}. {ADVICE}, and continue from an earlier checkpoint",)
            raise
        self.saved_step = step
        return location

    def snapshots(self) -> Generator[CheckpointSnapshot, None, None]:
        """The state of this rank alone, and then its part of the common state. All ranks, to the end.

        Nothing is copied, so write each snapshot, or keep it `detached`, before you take the next one: if each rank has
        its own weights, their mean takes their place for the second.
        """
        synchronizer, comm = self.synchronizer, self.synchronizer.plan.world.comm
        weights = [f"model/{name}" for name in synchronizer.trained]
        own_weights = [f"{own_kind(comm.rank)}/{name}" for name in weights]
        yield take_snapshot(comm, shards(comm, own_segments(synchronizer)), own_weights)
        with synchronizer.full_state() as segments:
            yield take_snapshot(comm, shards(comm, segments), weights)


def own_segments(synchronizer: Synchronizer) -> Iterator[Segment]:
    """State that only this rank has, with names that begin with `own_kind`.

    strategy/...              errors made by compression, outer momentum, ...
    model/... optimizer/...   if each rank has its own weights
    """
    kind = own_kind(synchronizer.plan.world.rank)
    for name, array in synchronizer.plan.state().items():
        yield Segment(f"{kind}/strategy/{name}", array.shape, 0, array)
    for segment in synchronizer.replica():
        yield replace(segment, name=f"{kind}/{segment.name}")


def own_kind(rank: int) -> str:
    """The kind of arrays that belong to a single rank."""
    return f"rank-{rank:04d}"
