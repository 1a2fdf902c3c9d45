"""`RunState`: what the parts of a `Run` share. They take it in place of the `Run`, which creates and calls them."""

from __future__ import annotations

import logging
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Protocol

from hpctrain.base.notes import Note, as_note
from hpctrain.base.printable import say
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.collectives.group import Group
from hpctrain.job.run_settings import RunSettings
from hpctrain.launch.environment import slurm_restarts
from hpctrain.launch.rehearsal_orders import rehearsal_orders
from hpctrain.launch.startup import Startup
from hpctrain.launch.stop_relay import RelayedStopRequest
from hpctrain.resilience.stop_request import StopRequest
from hpctrain.run.device import describe_device
from hpctrain.run.reporters.reporter import Reporter, RunInfo
from hpctrain.run.reporters.step_feed import StepFeed
from hpctrain.run.saving.checkpoint_saver import CheckpointSaver
from hpctrain.run.saving.keep_best import BestCheckpoint
from hpctrain.run.saving.quick_stop import QuickStop
from hpctrain.run.saving.tracked import TrackedState
from hpctrain.run.service import Services
from hpctrain.run.session import Session
from hpctrain.run.start.loaded_job import LoadedJob
from hpctrain.run.timing.step_statistics import StepStatistics
from hpctrain.run.timing.step_timer import StepTimer
from hpctrain.run.usage.flops import ModelFlops
from hpctrain.run_dir.code_record import CodeRecord
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.security.keyring import Keyring

log = logging.getLogger("hpctrain")


class SpentPrivacy(Protocol):
    """What loops read of the budget of a run with DP-SGD.

    Attributes:
        batch_size: the expected one, because the real sizes are secret.
    """

    batch_size: int

    @property
    def epsilon(self) -> float:
        """A bound of what is spent so far."""


class RunState(ABC):
    """The settings, files and progress of a run on one rank. `Run` sets them, and describes those for users."""

    world: Group
    settings: RunSettings
    loaded: LoadedJob
    session: Session
    run_dir: RunDir
    saver: CheckpointSaver
    quick_stop: QuickStop
    keyring: Keyring
    tracked: TrackedState
    timer: StepTimer
    flops: ModelFlops
    is_adopted = False  # whether it is the run of an unchanged script
    trainer = ""  # the library whose adapter tells the steps of such a script
    epoch_of_step: Callable[[int], int] = staticmethod(lambda step: 0)  # jobs and adopted runs replace it

    def __init__(self) -> None:
        self.stop_request: StopRequest = RelayedStopRequest()
        self.reporters: Sequence[Reporter] = ()
        self.step_feed = StepFeed(self.reporters, 1, 0)  # `StepEnd` makes a new one for other reporters
        self.statistics = StepStatistics()
        self.code = CodeRecord()
        self.checkpoint: Checkpoint | None = None  # that is continued
        self.best: BestCheckpoint | None = None  # with checkpoint.keep_best
        self.services = Services()
        self.trained: dict[str, Any] = {}  # if `is_observed`: what an unchanged script trains, by name
        self.untracked: set[str] = set()  # variables that `Run.track` would take, and that a resume has lost
        self.privacy: SpentPrivacy | None = None
        self.info: RunInfo | None = None
        self.num_steps = 0
        self.final: dict[str, float] = {}
        self.summary: dict[str, Any] = {}
        self.wants_checkpoint = self.wants_end = False

    @property
    def name(self) -> str:
        """The name of the run, which is the setting `run.name`."""
        return self.settings.run.name

    @property
    def dir(self) -> Path:
        """The path of the run directory, which holds the logs, metrics and checkpoints.

        Example:
            if run.world.rank == 0:
                (run.dir / "classes.txt").write_text("dry, wet")
        """
        return self.run_dir.path

    @property
    def seed(self) -> int:
        """The seed of the run, which is the setting `run.seed`. A resumed run keeps its seed."""
        return self.settings.run.seed

    @property
    def startup(self) -> Startup:
        """Internal: the time to the first step."""
        return self.session.world.startup

    @property
    def device_name(self) -> str:
        """Internal: the name of the device, for the header."""
        return describe_device(vars(self).get("device", "cpu"))

    @property
    def learning_rate(self) -> float:
        """Internal: the rate in the last step of the first tracked optimizer; nan if there is none."""
        return float(self.timer.learning_rate)

    @property
    def is_restart(self) -> bool:
        """Internal: whether a supervisor or Slurm has repeated the command, so that nobody could answer a refusal."""
        return self.loaded.start.request.is_restart or bool(slurm_restarts())

    @property
    def may_repeat_samples(self) -> bool:
        """Internal: whether a resume may begin a pass over a divided stream again."""
        if self.checkpoint is None:
            return True
        return self.loaded.job.data.changed == "accept" or self.is_restart or bool(rehearsal_orders())

    @property
    def is_observed(self) -> bool:
        """Internal: whether a service `observes_steps`."""
        return any(service.observes_steps for service in self.services)

    def confirm_resume(self) -> None:
        """Internal: raise InputError if a service refuses the resume. All ranks."""
        if self.checkpoint:
            for service in self.services:
                service.confirm_resume()

    @abstractmethod
    def note(self, message: str) -> None:
        """Show a message of rank 0 in the terminal and in the log."""

    def warn(self, message: str) -> None:
        """Show a message of this rank, with the rank's number, and write it to the log.

        Use it for something that only this rank knows. Any rank may call it alone.

        Args:
            message: the text to show, on standard error.

        Example:
            if not x.isfinite().all():
                run.warn("a batch has missing values")
        """
        note = as_note(message)
        log.warning("%s", note.labelled)
        if self.record_note(note):
            say(f"hpctrain: rank {self.world.rank}: {note.labelled}", file=sys.stderr)

    def record_note(self, note: Note) -> bool:
        """Internal: keep a note for the summary. Returns whether the terminal may show it."""
        self.session.notes.add([note])
        return note.id not in self.settings.run.silence
