"""What the trainer needs of a task: `built_in_task.py` and `tasks/torch_user_task.py` implement it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence, Sized
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np

from hpctrain.collectives.group import Group
from hpctrain.data.batch import Batch
from hpctrain.data.loader import Loader
from hpctrain.data.sources.retries import Retries
from hpctrain.layout.mesh import Mesh
from hpctrain.layout.slabs import WHOLE, DomainPart
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.run.saving.model_state import ModelState
from hpctrain.train.engines.engine import Engine
from hpctrain.train.forecast.workload import Workload
from hpctrain.train.task import Callback, Task

if TYPE_CHECKING:
    from hpctrain.costs.mesh_step import MeshStep
    from hpctrain.job.settings import Job
    from hpctrain.train.tasks.torch_task_unfreezing import TaskUnfreezing


class TrainingData(Protocol):
    """The data of a job; see `OpenedData`."""

    @property
    def train(self) -> Sized:
        """The training set."""

    @property
    def summary(self) -> str:
        """For the header."""

    @property
    def report(self) -> tuple[str, ...]:
        """Notes for the user."""

    @property
    def preparation(self) -> Mapping[str, np.ndarray]:
        """The content of preparation.npz; empty for none."""

    @property
    def fingerprint(self) -> Mapping[str, Any]:
        """Of the training samples."""

    @property
    def test_fingerprint(self) -> str:
        """A digest of the held-out data, which depends neither on the ranks nor on paths; empty if there are none."""

    def name_sample(self, batch: Batch, number: int) -> str:
        """Say where the user finds a sample of a training batch. `number` is one of `batch.ids`."""


@dataclass
class TaskOnRank:
    """This rank's part of a task. For the attributes see `Trainer`.

    Attributes:
        state: further entries of a checkpoint.
        domain: the part of each sample that this rank reads.
        task: that of `task.factory`, `task.kind` or `fit`.
        unfreezing: if the user has callbacks. It may replace `synchronizer`.
    """

    synchronizer: Synchronizer
    engine: Engine
    data: TrainingData
    train_loader: Loader
    test_loader: Callable[[Group], Loader | None]
    learning_rate: Callable[[int, int], float]
    model_name: str
    numbers: str
    model_state: ModelState | None = None
    state: Mapping[str, Any] = field(default_factory=dict)
    expected: MeshStep | None = None
    notes: Sequence[str] = ()
    retries: Retries | None = None
    callbacks: Sequence[Callback] = ()
    domain: DomainPart = WHOLE
    task: Task | None = None
    unfreezing: TaskUnfreezing | None = None
    keep_samples: Callable[[float], None] = lambda num_epochs: None
    free_stored_samples: Callable[[], None] = lambda: None


class JobTask(Protocol):
    """The data, model, loss and optimizer of a job. All ranks call each method, which raises InputError on all."""

    def open_data(self, job: Job, mesh: Mesh) -> Any:
        """The `TrainingData`. It is called again if `parallel.strategy=auto` chooses another mesh."""

    def workload(self, job: Job, data: Any) -> AbstractContextManager[Workload]:
        """Context in which forecasts may time the model, on any of the ranks."""

    def trial(
        self, job: Job, data: Any, mesh: Mesh, expected: MeshStep
    ) -> AbstractContextManager[tuple[TaskOnRank, Batch]]:
        """Context with this rank's part of a model that the run does not know, and its part of a batch.

        `data` may be those of another mesh. After an exception nothing is closed, because that needs all ranks.
        """

    def divide(
        self, job: Job, data: Any, mesh: Mesh, expected: MeshStep | None, *, is_trial: bool = False
    ) -> TaskOnRank:
        """Create this rank's part. `expected`: the forecast of a step, if the choice of the strategy has made one.

        `is_trial`: the run does not track the model, and it gets no notes.
        """
