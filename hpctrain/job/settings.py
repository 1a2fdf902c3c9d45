"""The settings of one run. Section [data] of a job file is `Data`, whose keys are in `sections/data.py`, and so on.

These files are the reference: each key with its type, its default and its meaning. `python -m hpctrain.train --help`
prints them, job files and `section.key=value` overrides are validated against them, and `job.json` in the run directory
is a dump of `Job` (`record.py`). This module imports neither MPI nor NumPy nor torch.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pydantic import model_validator

from hpctrain.job.sections.checkpoint import Checkpoint
from hpctrain.job.sections.comm import Comm
from hpctrain.job.sections.data import Data
from hpctrain.job.sections.model import Model
from hpctrain.job.sections.optimizer import Optimizer
from hpctrain.job.sections.parallel import Parallel
from hpctrain.job.sections.privacy import Privacy
from hpctrain.job.sections.run import Run
from hpctrain.job.sections.schedule import Schedule
from hpctrain.job.sections.section import Section
from hpctrain.job.sections.task import Task
from hpctrain.job.sections.training import LOSSES, Training

# Other subpackages import all sections from here, independent of the files in which they are defined.
__all__ = [
    "Checkpoint",
    "Comm",
    "Data",
    "Job",
    "Model",
    "Optimizer",
    "Parallel",
    "Privacy",
    "Run",
    "Schedule",
    "Task",
    "Training",
]


class Job(Section):
    """All settings of one run, as `load_job` returns them. They cannot be changed.

    A job is a pydantic model, so `job.model_dump()` gives a dict. Its properties are internal.

    Attributes:
        run, task, data, model, training, optimizer, schedule, parallel, comm, checkpoint, privacy: the sections. Each
            has its settings as attributes, as in `job.optimizer.lr`: see docs/reference/settings.md.
    """

    run: Run = Run()
    task: Task = Task()
    data: Data = Data()
    model: Model = Model()
    training: Training = Training()
    optimizer: Optimizer = Optimizer()
    schedule: Schedule = Schedule()
    parallel: Parallel = Parallel()
    comm: Comm = Comm()
    checkpoint: Checkpoint = Checkpoint()
    privacy: Privacy = Privacy()

    @model_validator(mode="before")
    @classmethod
    def _only_sections(cls, content: Any) -> Any:
        """Accept the content of job.json."""
        if isinstance(content, dict):
            return {name: value for name, value in content.items() if name not in ("format", "origin")}
        return content

    def with_words(self, words: Mapping[str, str]) -> Job:
        """The same job with these `words` of its free options."""
        sections = {key: getattr(self, key).model_copy() for key in ("task", "model", "optimizer")}
        for key, section in sections.items():
            section._words = {name: word for name, word in words.items() if name.startswith(f"{key}.")}
        return self.model_copy(update=sections)

    @property
    def allows_masks_by_pass(self) -> bool:
        """Whether dropout on GPUs may depend on the other samples of a pass. A private sample must not change them."""
        is_by_sample = self.training.dropout_masks == "by_sample" or self.training.reproducible or self.privacy.is_on
        return self.model.engine == "torch" and not is_by_sample

    @property
    def has_canary(self) -> bool:
        """Whether saves record a canary, and later commands compare it."""
        return self.checkpoint.canary and self.run.checks

    @property
    def has_task(self) -> bool:
        """Whether a `hpctrain.Task` brings model, data and loss."""
        return bool(self.task.factory or self.task.kind)

    @property
    def has_own_model(self) -> bool:
        """Whether the model is not built in."""
        return self.has_task or bool(self.model.factory)

    @property
    def has_own_module(self) -> bool:
        """Whether it is also a torch module. Those of `hpctrain.nn` are trained like built-in models."""
        return self.has_own_model and self.model.engine == "torch"

    @property
    def has_own_nn_model(self) -> bool:
        """Whether a factory of the user makes a model of `hpctrain.nn`."""
        return bool(self.model.factory) and not self.has_own_module

    @property
    def reconstructs(self) -> bool:
        """Whether the model predicts its own inputs."""
        is_autoencoder = self.model.kind == "autoencoder" and not self.model.factory
        return is_autoencoder if self.training.loss == "auto" else self.training.loss == "reconstruction"

    @property
    def has_own_loss(self) -> bool:
        """Whether `training.loss` names a user's function."""
        return ":" in self.training.loss

    @property
    def loss(self) -> str:
        """`training.loss`, or "reconstruction" if the model requires it."""
        return "reconstruction" if self.reconstructs and self.training.loss == "auto" else self.training.loss

    @property
    def predicts(self) -> str:
        """What the loss compares outputs with: "classes", "values" or "inputs"; "auto" if the data decide."""
        if self.has_own_loss:
            return "classes" if self.reads_text else self.training.loss_targets
        return "auto" if self.loss == "auto" else LOSSES[self.loss].targets

    @property
    def may_be_regression(self) -> bool:
        """Whether the loss is that of a regression, or the data decide that."""
        takes_values = self.predicts != "classes" if self.has_own_loss else self.loss in ("auto", "mse")
        return takes_values and not (self.draws or self.reads_text)

    @property
    def draws(self) -> bool:
        """Whether the model generates samples of the classes in the data."""
        return self.model.kind == "gan" and not self.model.factory

    @property
    def sees_images(self) -> bool:
        """Whether the model interprets samples with three axes as images with channels first."""
        return self.model.kind in ("cnn", "unet", "rnn", "lstm") and not self.model.factory

    @property
    def needs_gpus(self) -> bool:
        """Whether it cannot compute on the CPU."""
        return self.run.device == "cuda" or self.model.engine == "cupy"

    @property
    def cpu_setting(self) -> str:
        """The setting by which it computes on the CPU even beside a GPU; empty if there is none."""
        if self.model.engine == "numpy":
            return "model.engine=numpy"
        return "" if self.needs_gpus or self.run.device != "cpu" else "run.device=cpu"

    @property
    def reads_text(self) -> bool:
        """Whether samples are rows of tokens, each with the next byte of a text as its target."""
        is_tagger = self.task.kind == "token_classification"  # `evaluate` may get a CoNLL file that is called test.txt
        return self.data.source in ("text", "stdlib") and not is_tagger
