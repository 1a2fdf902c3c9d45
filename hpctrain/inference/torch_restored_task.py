"""`RestoredTask`: the task of a run with its saved state, and the new data that it reads."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch

from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.checkpoint.weights import EMA
from hpctrain.errors import DataError
from hpctrain.inference.file_digest import files_digest
from hpctrain.inference.torch_task_inputs import TaskInputs, collate_inputs
from hpctrain.inference.torch_validation_inputs import TaskValidationInputs
from hpctrain.job.settings import Job
from hpctrain.layout.mesh import Mesh
from hpctrain.run.run import Run
from hpctrain.train.canary.torch_step_check import check_default_prediction
from hpctrain.train.canary.verdicts import CanaryVerdict
from hpctrain.train.task import Task
from hpctrain.train.task_kind import IncludedTask, kind_of
from hpctrain.train.tasks.find_task import check_arguments, create_task, saved_of_kind
from hpctrain.train.tasks.torch_task_data import TaskData, task_samples
from hpctrain.train.tasks.torch_task_engine import on_device
from hpctrain.train.tasks.torch_task_model import seeded
from hpctrain.train.tasks.torch_task_samples import TaskSamples
from hpctrain.train.tasks.torch_task_stream import TaskStream
from hpctrain.train.tasks.torch_trained_task import load_task_state, tracked_state
from hpctrain.train.tasks.torch_user_task import UserTask


class RestoredTask:
    """All ranks create one, and call each method.

    Attributes:
        samples: `task_samples` with the settings of the job.
    """

    def __init__(self, job: Job, run: Run, checkpoint: Checkpoint, settings: Sequence[str]) -> None:
        """`settings`: those of the command line."""
        self._job, self._run, self._checkpoint = job, run, checkpoint
        ranks = self._ranks = run.session.world.ranks
        ranks.each(lambda: run.device)  # before the task allocates on a GPU
        is_given = any(setting.startswith("model.pretrained") for setting in settings)
        saved = saved_of_kind(job, checkpoint, ranks, is_given=is_given)
        create = partial(create_task, job, run.world, saved, is_resumed=True)
        self.task: Task = ranks.each(lambda: seeded(run.seed, create))
        self.notes = check_arguments(self.task, job, checkpoint.state, settings)
        if checkpoint.state["tracked"]["objects"].get("task", {}).get("is_own"):
            self.notes.append("in training, each rank had another state_dict() of the task: all get that of rank 0")
        self.job_task = UserTask(job, run, self.task, checkpoint)
        self.samples = partial(
            task_samples, seed=run.seed, rank=run.world.rank, workers=job.data.workers, prefetch=job.data.prefetch
        )
        if job.data.workers:
            self.samples = partial(self.samples, start_method=kind_of(self.task).start_method())

    def load_state(self) -> None:
        """Give the task the state that it had in the checkpoint."""
        self._ranks.each(lambda: load_task_state(self.task, self._checkpoint))

    def load_with_extra_state(self, module: torch.nn.Module, arrays: Mapping[str, str]) -> None:
        """Load a model that is saved whole, because its `state_dict()` has more than tensors."""
        weights = tracked_state(self._checkpoint, "model")["model"]
        for name, array in arrays.items():
            if array.startswith(EMA):
                weights[name] = torch.from_numpy(self._checkpoint.read(array))
        module.load_state_dict(weights)

    def open_labelled(self, path: str, mesh: Mesh) -> TaskData:
        """Without a path, the test samples are the validation data."""
        if not path:
            return self.training_data(mesh)
        if not isinstance(self.task, IncludedTask):
            return replace(self.training_data(mesh), test=self._read(path, self.task.collate))
        samples = self._read(path, self.task.collate)
        return TaskData(self.task, samples, samples, path, (*self.task.report,))

    def validation_changes(self) -> tuple[bool, str]:
        """Return whether the validation samples have turned out to be others, and how their data set differs."""
        check = self.job_task.validation_check
        return self._ranks.once(lambda: (check.has_changed, check.difference) if check else (False, ""))

    def _identity(self, samples: TaskSamples) -> str:
        """Return what the record of predictions knows them by: see `PredictionFolder.check`."""
        if not self._job.run.checks:
            return f"{len(samples)}|"
        from hpctrain.checks.samples.sample_digest import SampleDigest

        return self._ranks.once(lambda: f"{len(samples)}{SampleDigest.of(samples.reader.dataset).suffix}|")

    def validation_inputs(self, data: TaskData) -> TaskInputs:
        """Return the `PredictionInputs` for the test samples of `open_labelled`."""
        if data.test is None or isinstance(data.test, TaskStream):
            raise DataError("predict needs a Dataset with __len__, but the validation data are a stream: use --data")
        return TaskValidationInputs(data, data.test, f"validation {self._identity(data.test)}")

    def open_unlabelled(self, path: str, mesh: Mesh) -> TaskInputs:
        """Return the `PredictionInputs` at this path."""
        data = self.training_data(mesh)
        samples = self._read(path, partial(collate_inputs, self.task))
        if isinstance(samples, TaskStream):
            raise DataError("predict needs a Dataset with __len__ and __getitem__, but read_data() returned a stream")
        identity = self._identity(samples)
        if self._ranks.once(Path(path).exists):  # a task may take any name for a path
            identity += files_digest(path, self._ranks)
        return TaskInputs(data, samples, identity)

    def training_data(self, mesh: Mesh) -> TaskData:
        """Also before new data are read: tasks compute their scaling and their vocabulary in `datasets`."""
        data = self.job_task.open_data(self._job, mesh)
        with suppress(AttributeError):  # the state may belong to objects that only `model` creates
            self.load_state()
        return data

    def check_prediction(self, module: torch.nn.Module, mesh: Mesh) -> CanaryVerdict | None:
        """See `check_default_prediction`."""
        prepare = partial(on_device, device=self._run.device, in_float64=self._job.training.dtype == "float64")
        verdict = check_default_prediction(self.task, module, self.training_data(mesh), prepare)
        return self._ranks.once(lambda: verdict)

    def _read(self, path: str, collate: Any) -> TaskSamples:
        def read() -> TaskSamples:
            try:
                return self.samples(seeded(self._run.seed, partial(self.task.read_data, path)), collate)
            except OSError as error:
                raise DataError(f"--data {path} cannot be read: {error}") from error

        samples = self._ranks.each(read)
        lengths = sorted({*self._ranks.gather(len(samples))})
        if len(lengths) > 1:
            raise DataError(f"read_data() must return all data on every rank, but their lengths are {lengths}")
        if not len(samples):
            raise DataError(f"{path} has no samples")
        if self._job.run.checks and not (isinstance(self.task, IncludedTask) or isinstance(samples, TaskStream)):
            from hpctrain.checks.samples.same_data import check_same_data

            options = {"num_workers": self._job.data.workers}
            check_same_data(samples.reader.dataset, self._run.world, options, self.notes.append)
        return samples
