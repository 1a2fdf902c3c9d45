"""The interface of reporters: which records of a run they receive, and when."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from math import nan
from pathlib import Path
from typing import Any

from hpctrain.checkpoint.storage import Location

UNDIVIDED = "not measured: the script computes and communicates by itself"
_OF_EVALUATIONS = ("best", "min_", "val_", "val/", "valid", "eval", "test")


def is_training_loss(name: str) -> bool:
    """Other values of a step need not be finite: a ratio of zeros, or a result before the first evaluation."""
    return "loss" in name and not name.startswith(_OF_EVALUATIONS)


@dataclass(frozen=True)
class RunInfo:
    """The facts that are known when training begins."""

    name: str
    run_dir: Path
    world_size: int
    num_nodes: int
    threads: int  # per rank
    launcher: str  # e.g. "mpirun (Open MPI)", "srun, Slurm job 9", "none"
    library: str  # the communication library, e.g. "Open MPI 5.0.11", or "none (one process)"
    device: str  # e.g. "cpu", "cuda:0 (NVIDIA H100)"
    strategy: str  # e.g. "all_reduce (native)"
    model: str  # e.g. "cnn, 38,282 weights, float32, torch"
    num_weights: int
    data: str  # e.g. "digits: 1,438 training and 359 test samples"
    batch_size: int  # of the global batch
    epochs: int  # 0 if a script does not say
    total_steps: int  # the same
    first_step: int  # 0, or the number of steps of the resumed run
    startup_seconds: float
    notes: tuple[str, ...]  # for example capped threads, more ranks than cores, imputed values, a damaged checkpoint
    startup_breakdown_seconds: Mapping[str, float] = field(default_factory=dict)  # add up to startup_seconds
    startup_slowest_seconds: Mapping[str, float] = field(default_factory=dict)  # time of each part on the slowest rank
    mesh: str = ""  # e.g. "data(2) x pipeline(2): stage 0 on node 0, stage 1 on node 1"; "" for one axis
    schedule: str = ""  # e.g. "1f1b, 8 micro-batches"; "" without a pipeline
    ranks_per_replica: int = 1
    how_to_continue: str = ""  # of a script
    start: str = ""  # the decision, e.g. "resume: ..."
    checkpoints: str = ""  # e.g. "every 100 steps, in the background"
    is_adopted: bool = False  # an unchanged script, whose own computation and communication are not seen
    levers: str = ""  # of a language model, e.g. "unpadded, labelled"
    batch_norm: str = ""  # which samples it uses, on several replicas
    gradients: str = ""  # e.g. "through shared memory"
    products: str = ""  # the library that multiplies matrices, e.g. "MKL"
    cuda_graph: str = ""  # of a job on a GPU: whether its steps are replayed, and why not
    inputs: str = ""  # of a job: what is done to them, e.g. "ids, as they are; int64, shape [6]"
    validation: str = ""  # of a job: where its validation data come from


@dataclass(frozen=True)
class StepRecord:
    """One training step, as agreed by all ranks. Seconds are those of the rank whose reporters are called."""

    step: int  # number of the step, from 1
    epoch: int  # from 0
    loss: float  # exact mean over the global batch
    accuracy: float | None  # over the global batch; None for a regression
    learning_rate: float
    samples: int  # in the global batch
    seconds: Mapping[str, float]  # compute, communication, optimizer, data, other; together the whole step
    bytes_sent: int | None = 0  # by the same rank, since the start of the run; None if they are not seen
    more: Mapping[str, float] = field(default_factory=dict)  # means of other metrics over the global batch, by name
    has_loss: bool = True  # a script need not report one; `loss` is then NaN
    epsilon: float | None = None  # the privacy budget that is spent
    tokens: int = 0  # in the global batch, without padding; 0 if they are not counted

    @property
    def metrics(self) -> dict[str, float]:
        """All of them, by their names in metrics.jsonl."""
        accuracy = {} if self.accuracy is None else {"accuracy": self.accuracy}
        return {"loss": self.loss, **accuracy, **self.more, "learning_rate": self.learning_rate}


@dataclass
class EndedStep:
    """The raw numbers of a step. Its `record` is made only if the step is shown, or if a listener needs it.

    Attributes:
        means: with "learning_rate"; or a function that returns them, which may be called many steps later.
    """

    step: int
    epoch: int
    means: Mapping[str, float] | Callable[[], Mapping[str, float]]
    samples: int
    tokens: int
    seconds: Mapping[str, float]
    bytes_sent: int | None
    epsilon: float | None

    @cached_property
    def record(self) -> StepRecord:
        """The step as reporters show it."""
        more = dict(self.means() if callable(self.means) else self.means)
        return StepRecord(
            step=self.step,
            epoch=self.epoch,
            has_loss="loss" in more,
            loss=more.pop("loss", nan),
            accuracy=more.pop("accuracy", None),
            learning_rate=more.pop("learning_rate"),
            samples=self.samples,
            tokens=self.tokens,
            seconds=self.seconds,
            bytes_sent=self.bytes_sent,
            more=more,
            epsilon=self.epsilon,
        )

    @property
    def metrics(self) -> dict[str, float]:
        """See `StepRecord.metrics`."""
        return self.record.metrics


@dataclass(frozen=True)
class EvaluationRecord:
    """One exact evaluation on the test data, or the results of a call of `run.log`."""

    step: int
    epoch: int
    loss: float | None  # None if a script has logged only other metrics
    accuracy: float | None
    samples: int
    seconds: float
    more: Mapping[str, float] = field(default_factory=dict)  # other metrics, and numbers reported by the strategy

    @property
    def metrics(self) -> dict[str, float | None]:
        """All of them, by their names in metrics.jsonl."""
        has_test = self.loss is not None or self.accuracy is not None
        return {**({"test_loss": self.loss, "test_accuracy": self.accuracy} if has_test else {}), **self.more}


class Reporter:
    """Base class of all reporters; it does nothing. Only rank 0 has reporters."""

    writes_results = False  # to files or to other programs: see `StartTransaction`
    needs_every_step = True  # else `keep_step` and `on_step` get only the steps that `StepFeed` selects

    def on_start(self, info: RunInfo) -> None:
        """Called before the first step."""

    def add_skipped(self, steps: Sequence[EndedStep]) -> None:
        """Called without `needs_every_step`, with the steps that lie before the one that it gets next."""

    def keep_step(self, record: StepRecord) -> None:
        """Called after every step, before its checkpoint is written: a run resumed from this checkpoint must find the
        step saved.

        A preempted job may be killed within a second, so this must not print or wait.
        """

    def on_step(self, record: StepRecord) -> None:
        """Called after every step."""

    def on_evaluate(self, record: EvaluationRecord) -> None:
        """Called after every evaluation."""

    def on_checkpoint(self, step: int, path: Location) -> None:
        """Called after a checkpoint is complete on disk."""

    def on_best_checkpoint(self, step: int, path: Location) -> None:
        """A checkpoint is complete that only `checkpoint.keep_best` has asked for."""
        self.on_checkpoint(step, path)

    def on_note(self, message: str) -> None:
        """Called with a message for the user, e.g. about a skipped step."""

    def on_end(self, summary: Mapping[str, Any]) -> None:
        """Called after the last step, with the content of summary.json; if possible also after a stop or a failure."""
