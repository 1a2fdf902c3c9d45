"""Results of a study: its runs, forecasts and remedies, from which the report is written."""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

from hpctrain.study.forecast import Range, Scaling

Status = Literal["completed", "preempted", "failed", "missing"]


@dataclass(frozen=True)
class StudyRun:
    """One run of a study: a row of results.csv. Values that a failed run did not produce are None.

    Attributes:
        variant: the settings compared, e.g. "parallel.strategy=gossip"; "" if the study compares nothing.
        mode: strong or weak scaling.
        ranks, nodes: number of ranks, and of nodes.
        ranks_per_core: more than 1 if there were more ranks than cores.
        repeat: from 0.
        batch_size: samples of a full global batch.
        steps: training steps done.
        status: from summary.json; "failed" also without a summary after the run; "missing": not run yet.
        error: one line, if it failed.
        startup_seconds: from the start of the process to the first step.
        train_seconds: of all steps, evaluations left out.
        step_seconds: of a mean step of the slowest rank, after the warm-up.
        step_seconds_p90, step_seconds_median: of single steps.
        compute, communication, waiting, optimizer, data, other: seconds of a step, mean over ranks and steps.
        samples_per_second: of all ranks.
        peak_rss_bytes: largest of any rank.
        bytes_sent: largest of any rank, in the whole run.
        seconds_to_target: training time until an evaluation first reached the target; None without a target, or if
            it was not reached.
        node_hours_to_target: the same time on all nodes.
        steps_per_epoch: steps of an epoch with this global batch.
        training_steps: steps of the whole training of the job; a run of a study may do fewer.
        cores, gpus: used by all ranks, on all nodes.
        final: metrics at the end, e.g. {"test_accuracy": 0.98}.
        warm_up_seconds: by which the first step was longer than others.
        other_seconds: of the wall time, besides start-up and steps: evaluations and checkpoints.
        ranks_per_replica: ranks that share a model.
        node_memory_bytes: the largest sum of the peaks of the ranks of a node.
        peak_gpu_bytes: largest of any rank.
        other_load: the share of the cores that other programs used, on the worst node.
        model_flops_per_second: at `samples_per_second`.
        joules, watts, joules_per_sample, energy_source: `energy` of summary.json.
        evaluation_seconds, save_seconds: for which one of these interrupts training.
        evaluation_share: the time of the evaluations in a long run, over that of its steps.
        save_every_steps, save_every_seconds: how often a long run saves; 0: not by that.
        slowest_rank, slowest_part, slowest_excess: the rank with the most work of its own in a step, the part in which
            it exceeds the others most, and the seconds by which it does in all parts.
        device: on which ranks computed: "CPUs", or the name of a GPU; empty if it is not known.
        ranks_of_full_node: of imported timings, which may not fill one.
        epoch_end_seconds: what an epoch takes besides ordinary steps and `evaluation_seconds`; None if none has ended.
        num_epoch_ends, epoch_end_spread: of a script, how many were timed, and the seconds between the longest and
            the shortest, with their evaluations.
        trains_apart: whether the ranks of a script exchanged no gradients, so that each trained a model of its own.
        samples_per_step: the mean in the steps of `step_seconds`; None if they were not counted.
        command: to run it again, as one line of shell.
        directory: its run directory, relative to the study's.
    """

    variant: str
    mode: Scaling
    ranks: int
    nodes: int
    ranks_per_core: float
    repeat: int
    batch_size: int
    status: Status
    command: str
    directory: str
    error: str = ""
    steps: int | None = None
    startup_seconds: float | None = None
    train_seconds: float | None = None
    step_seconds: float | None = None
    step_seconds_p90: float | None = None
    compute: float | None = None
    communication: float | None = None
    waiting: float | None = None
    optimizer: float | None = None
    data: float | None = None
    other: float | None = None
    samples_per_second: float | None = None
    peak_rss_bytes: int | None = None
    bytes_sent: int | None = None
    seconds_to_target: float | None = None
    node_hours_to_target: float | None = None
    steps_per_epoch: float | None = None
    training_steps: float | None = None
    cores: int | None = None
    gpus: int | None = None
    final: Mapping[str, float] | None = None
    warm_up_seconds: float | None = None
    other_seconds: float | None = None
    ranks_per_replica: int | None = None
    node_memory_bytes: int | None = None
    peak_gpu_bytes: int | None = None
    other_load: float | None = None
    model_flops_per_second: float | None = None
    joules: float | None = None
    watts: float | None = None
    joules_per_sample: float | None = None
    energy_source: str = ""
    step_seconds_median: float | None = None
    evaluation_seconds: float | None = None
    evaluation_share: float | None = None
    save_seconds: float | None = None
    save_every_steps: int | None = None
    save_every_seconds: float | None = None
    slowest_rank: int | None = None
    slowest_part: str = ""
    slowest_excess: float | None = None
    device: str = ""
    ranks_of_full_node: int | None = None
    epoch_end_seconds: float | None = None
    num_epoch_ends: int | None = None
    epoch_end_spread: float | None = None
    trains_apart: bool = False
    samples_per_step: float | None = None

    @property
    def is_adopted(self) -> bool:
        """Whether it is a timed run of an unchanged script, or an imported one: only these time no optimizer."""
        return self.step_seconds is not None and None in (self.compute, self.optimizer)


class FileCount(NamedTuple):
    """A number of files, and their bytes."""

    files: int
    size: int


class StorageUse(NamedTuple):
    """The files of a run; None: not known.

    Attributes:
        logs: the run directory without its checkpoints.
        keep: number of checkpoints that a long run keeps.
        every_steps, every_seconds: how often it writes one; 0: not set.
        metrics_bytes, rank_bytes: the parts of `logs` that grow with the steps, and with the ranks.
    """

    data: FileCount | None = None
    checkpoint: FileCount | None = None
    logs: FileCount | None = None
    keep: int = 1
    every_steps: int = 0
    every_seconds: float = 0.0
    metrics_bytes: int = 0
    rank_bytes: int = 0

    def kept(self, times_steps: float, times_ranks: float = 1.0) -> FileCount | None:
        """What a run with so many times the steps and ranks leaves on disk; the number of files is as measured."""
        if not (self.checkpoint and self.logs):
            return None
        more = (times_steps - 1) * self.metrics_bytes + (times_ranks - 1) * self.rank_bytes
        files, size = (self.keep * one + rest for one, rest in zip(self.checkpoint, self.logs, strict=True))
        return FileCount(files, size + round(more))


class Method(enum.Enum):
    """Where the time of a size comes from."""

    MEASURED = "measured"
    TREND = "trend"
    COST_MODEL = "cost model"

    @property
    def meaning(self) -> str:
        """For a reader, in sentences."""
        return _MEANINGS[self]


_MEANINGS = {
    Method.MEASURED: "Measured sizes have the interval of their repeats.",
    Method.TREND: (
        "The trend continues the loss of the largest measured sizes. A network or a file system that gives in lies "
        "outside of its interval."
    ),
    Method.COST_MODEL: (
        "The cost model adds computing, reading and communication, for nodes with a core for each rank. No real "
        "cluster has shown how often its interval holds."
    ),
}


class SizeForecast(NamedTuple):
    """The step of so many ranks.

    `batch_size` is the global one, and `samples_per_step` the mean in the steps of `seconds`; 0 if they are not known.
    """

    ranks: int
    nodes: int
    batch_size: int
    seconds: Range
    efficiency: Range
    method: Method
    samples_per_step: float


@dataclass(frozen=True)
class SeriesForecast:
    """Of one variant in one mode.

    Attributes:
        points: by ascending ranks.
        base_ranks: the size to which efficiencies are relative.
        largest_measured: the ranks of that size.
        pays_up_to, reason: see `forecast.pays_up_to`.
        notes: assumptions, in sentences.
        link: what the cost model assumes between nodes; empty if it uses the measured network.
    """

    mode: Scaling
    points: tuple[SizeForecast, ...]
    base_ranks: int
    largest_measured: int
    pays_up_to: int
    reason: str
    notes: tuple[str, ...]
    link: str = ""

    @property
    def methods(self) -> list[Method]:
        """Those of its sizes that were not measured."""
        return [*dict.fromkeys(point.method for point in self.points if point.method is not Method.MEASURED)]


class Remedy(NamedTuple):
    """Why a series loses efficiency, and what to try.

    Attributes:
        cause: "reading", "communication", "a slow rank", "too small a batch" or "contention"; empty if not known.
        text: the evidence and the advice.
        command: of a study that shows whether the advice helps; empty without advice.
    """

    variant: str
    mode: Scaling
    cause: str
    text: str
    command: str


class RequestedHours(NamedTuple):
    """The hours to apply for: the `text` with all arithmetic, its `paragraph`, and a table whose head comes first.

    Attributes:
        variant: that of the series on which the hours rest.
        subject: the name of that series.
        warnings: the notes of `text` that make the hours unfit to quote.
    """

    text: str
    paragraph: str
    rows: tuple[tuple[str, ...], ...]
    variant: str = ""
    subject: str = ""
    warnings: tuple[str, ...] = ()


@dataclass(frozen=True)
class Study:
    """A study: its runs, and the results computed from them.

    Attributes:
        name: of the job.
        description: a line each for the model, the data and the strategy.
        command: of the study, as one line of shell.
        began, ended: of the first and the last run, ISO 8601 with the zone.
        target: e.g. "accuracy=0.95"; "": none.
        runs: all planned runs, in the order of variant, mode, ranks, repeat.
        environment: content of environment.json of a run.
        forecasts: by variant.
        notes: remarks for the reader, in sentences.
        storage: counts the files of a completed run.
        own_communication: what an unchanged script communicates with; empty for other studies.
        remedies: of the series that lose efficiency.
        is_imported: whether it has only the step times of another program.
        request: the last that was made.
        assumes_full_batches: whether some run has not counted the samples of each step.
        mixed_code: a sentence if the runs are not of one program.
    """

    name: str
    description: tuple[str, ...]
    command: str
    began: str
    ended: str
    target: str
    runs: tuple[StudyRun, ...]
    environment: Mapping[str, Any]
    forecasts: Mapping[str, tuple[SeriesForecast, ...]]
    notes: tuple[str, ...] = ()
    storage: Callable[[StudyRun], StorageUse] = field(default=lambda run: StorageUse(), compare=False)
    own_communication: str = ""
    remedies: tuple[Remedy, ...] = ()
    is_imported: bool = False
    request: RequestedHours | None = None
    mixed_code: str = ""
    assumes_full_batches: bool = False

    @property
    def has_parts(self) -> bool:
        """Whether the parts of a step are known in all timed runs."""
        return all(run.compute is not None for run in self.runs if run.step_seconds is not None)
