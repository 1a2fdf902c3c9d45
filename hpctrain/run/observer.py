"""`RunObserver`: sees what a loop does on every rank. Only the runs of `hpctrain rehearse` have one."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol

from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.run.reporters.reporter import StepRecord
from hpctrain.run.saving.checkpoint_saver import Snapshots


class RunObserver(Protocol):
    """Unlike a reporter, it may use collectives at the end of a step."""

    def on_job(self, synchronizer: Synchronizer) -> None:
        """The run is that of a job, which trains this model."""

    def on_batch(self, data: Any, num_samples: int) -> None:
        """The loop gets this rank's part of a batch."""

    def on_step(self, record: StepRecord, snapshots: Snapshots) -> None:
        """A step has ended. `snapshots` has the arrays of a checkpoint that the run does not track."""

    def on_results(self, results: Mapping[str, float]) -> None:
        """An evaluation has ended, or the script has logged values. Any rank."""
