"""`Scorer`: evaluates a model with all its metrics, for the trainer and for the command `evaluate`.

Each rank tallies the outputs that it gets. Rank 0 merges the tallies and computes, so a metric that fails leaves no
rank waiting.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.util import find_spec
from math import nan
from typing import Any, cast

import numpy as np

from hpctrain.base.notes import warning
from hpctrain.collectives.group import Group
from hpctrain.data.loader import Loader
from hpctrain.errors import DataError, SettingsError
from hpctrain.job.metrics import metrics_of
from hpctrain.job.settings import Job
from hpctrain.parallel.metric_sums import MetricSums
from hpctrain.parallel.plan import Plan
from hpctrain.train.evaluation import evaluate
from hpctrain.train.job_task import TaskOnRank
from hpctrain.train.outputs import SampleOutputs, host_copy
from hpctrain.train.scores.class_report import MOST_IN_MATRIX, ClassReport
from hpctrain.train.scores.entities import ENTITY_METRICS, EntityTally, are_entity_tags, entity_figures
from hpctrain.train.scores.output_format import VOID, OutputFormat, format_of_data
from hpctrain.train.scores.standard import OF_VALUES, StandardMetrics, check_scikit_learn
from hpctrain.train.scores.tally import ClassTally
from hpctrain.train.task import class_names_of
from hpctrain.train.task_kind import kind_of

_STANDARD = "training.metrics"


@dataclass(frozen=True)
class Scores:
    """The result of an evaluation, the same on all ranks. `figures` have no prefix, and are NaN if they are unknown."""

    figures: dict[str, float]
    samples: int
    classes: ClassReport | None = None


def score(part: TaskOnRank, job: Job, note: Callable[[str], None]) -> Scores:
    """Evaluate the test data, also with the cheap metrics that the job has not asked for.

    All ranks; rank 0 calls `note`. Raises subclasses of InputError, and errors of remote data, on all.
    """
    plan = part.synchronizer.plan
    loader = part.test_loader(plan.axes["data"])
    if loader is None:
        raise DataError("there are no samples to evaluate")
    scorer = Scorer(part, job, note, adds_others=True)
    scores = scorer.evaluate(plan.axes["data"], loader, loader.batch_size, lambda: False)
    for error in filter(None, plan.world.comm.gather_objects(loader.error)):
        raise error
    scorer.note_failures(plan.world)
    assert scores
    return scores


class Scorer:
    """All ranks create one.

    Attributes:
        names: of the figures that an evaluation has besides the means. If there are any, all ranks must evaluate.
        metric_objects: the task's metrics of torchmetrics, by name.
        notes: for the start of a run.
    """

    def __init__(self, part: TaskOnRank, job: Job, note: Callable[[str], None], *, adds_others: bool = False) -> None:
        """`adds_others`: see `StandardMetrics.choose`. Raises subclasses of InputError on all ranks."""
        self._engine = cast(Any, part.engine)  # with a task, a `TaskEngine`
        self._part = part
        self._task = part.task
        self._has_perplexity = "perplexity" in metrics_of(job)
        self._has_asked = bool(job.training.metrics)
        self._note = note
        self._noted: set[str] = set()
        self._failures: dict[str, str] = {}  # of the current evaluation, by what has failed
        self._standard: StandardMetrics | None = None
        self._tally: Any = None
        self.metric_objects: dict[str, Any] = {}
        self.notes: list[str] = []
        self._ranks = self._plan.world.rank_group
        if self._task is not None:
            self.metric_objects = self._ranks.each(self._engine.metric_objects)
        self.names = [*dict.fromkeys(job.training.metrics), *self.metric_objects]
        self._entities: EntityTally | None = None
        tags = class_names_of(self._task) if self._task is not None and kind_of(self._task).tags_words else None
        if tags and are_entity_tags(tags):
            self._entities = EntityTally(tags)
            self.names += ENTITY_METRICS
        if self.names:
            self._check_names(part)
        if job.training.metrics or job.training.positive_class or adds_others:
            self._standard = self._ranks.once(lambda: self._choose(part.data, job, adds_others))
        if self._standard and self._standard.positive_name and not job.training.positive_class:
            positive = self._standard.positive_name
            self.notes.append(f'the positive class of the metrics is "{positive}"; training.positive_class chooses it')
        if adds_others and self._standard and self._standard.positive is None:
            note("F1, precision and recall are given for each class; training.positive_class chooses one of them")

    def _check_names(self, part: TaskOnRank) -> None:
        if self._has_asked and part.test_loader(self._plan.axes["data"]) is None:
            raise SettingsError(f"{_STANDARD} needs validation data, but this job has none: add some, or omit it")
        names = [*self.means(MetricSums.zero(self._engine.metrics)), *self.names]
        for name in self.names:
            if names.count(name) > 1:
                raise SettingsError(f'this job has two metrics called "{name}": rename that of the task')

    def _choose(self, data: Any, job: Job, adds_others: bool) -> StandardMetrics | None:
        training = job.training
        check_scikit_learn(training.metrics)
        try:
            form = self._format(data, job)
            has_vocabulary = form.rows_per_sample > 1 and (job.reads_text or form.width > MOST_IN_MATRIX)
            if has_vocabulary or kind_of(self._task).has_vocabulary:
                adds_others = False
            if adds_others and form.kind != "values" and find_spec("sklearn") is None:
                self._note('figures by class need scikit-learn: pip install "hpctrain[report]"')
                adds_others = False
            # A user's task numbers its classes itself, as 0 and 1. Those of files are only in alphabetical order.
            is_ordered = bool(job.task.factory) or job.data.is_unchecked
            num_samples = _known_length(data.test)
            standard = StandardMetrics.choose(
                form, training, num_samples, adds_others=adds_others, is_ordered=is_ordered
            )
        except SettingsError as error:
            if training.metrics or training.positive_class:
                raise SettingsError(f"{_STANDARD} does not fit this job: {error}") from None
            return None
        return standard if standard.names else None

    def _format(self, data: Any, job: Job) -> OutputFormat:
        if self._task is None:
            return format_of_data(data, "adversarial" if job.draws else job.loss, reads_text=job.reads_text)
        asked = job.training.metrics
        wants_values = kind_of(self._task).predicts_values
        if wants_values is None and asked:
            wants_values = asked[0] in OF_VALUES
        form: OutputFormat = self._engine.output_format(wants_values=wants_values)
        return form

    def means(self, sums: MetricSums) -> dict[str, float]:
        """The mean of each metric of the engine, and the figures that follow from them."""
        means = self._engine.means(sums)
        return {**means, "perplexity": float(np.exp(means["loss"]))} if self._has_perplexity else {**means}

    @property
    def _plan(self) -> Plan:
        return self._part.synchronizer.plan

    def evaluate(self, group: Group, loader: Loader, batch_size: int, is_given_up: Callable[[], bool]) -> Scores | None:
        """See `evaluation.evaluate`."""
        self._failures = {}
        self._tally = self._standard.new_tally() if self._standard else None
        for metric in self.metric_objects.values():
            metric.reset()
        if self._entities:
            self._entities.counts[:] = 0
        observer = self._observe if self._standard or self.metric_objects or self._entities else None
        sums = evaluate(self._engine, self._plan, group, loader, batch_size, is_given_up, observer)
        if sums is None:
            return None
        means = self.means(sums)
        figures, report = self._merge() if observer else ({}, None)
        if self._entities:
            figures |= entity_figures(self._ranks.gather(self._entities.counts))
        self._tally = None
        return Scores(means | {name: x for name, x in figures.items() if name not in means}, sums.samples, report)

    def _observe(self, batch: SampleOutputs) -> None:
        inputs = batch.outputs, batch.targets
        if self._entities:
            self._entities.add(*host_copy((batch.outputs["logits"].argmax(2), batch.targets[1])))
        if self._task is not None:
            with self._tolerating(_STANDARD, *self.metric_objects):
                inputs = self._task.metric_inputs(*inputs)
        if self._standard and _STANDARD not in self._failures:
            with self._tolerating(_STANDARD):
                outputs, targets = self._standard.form.rows(*(inputs if self._task is None else host_copy(inputs)))
                if np.isnan(outputs).any():
                    raise ValueError("the model has returned NaN")
                self._tally.add(outputs, targets)
        for name, metric in self.metric_objects.items():
            if name not in self._failures:
                with self._tolerating(name):
                    metric.update(*inputs)

    def _merge(self) -> tuple[dict[str, float], ClassReport | None]:
        if isinstance(self._tally, ClassTally):
            self._tally.limit_scores(sum(self._ranks.gather(self._tally.num_scores)))
        states = {}
        for name, metric in self.metric_objects.items():
            with self._tolerating(name):
                states[name] = metric.states()
        of_ranks = self._plan.world.comm.gather_objects((self._tally, states, self._failures), root=0)
        return self._ranks.once(lambda: self._compute(*zip(*of_ranks, strict=True)))

    def _compute(self, tallies: Any, states: Any, failures: Any) -> tuple[dict[str, float], ClassReport | None]:
        self._failures = {name: reason for of_rank in failures for name, reason in of_rank.items()}
        figures = dict.fromkeys(self.names, nan)
        report = None
        if self._standard and _STANDARD not in self._failures:
            with self._tolerating(_STANDARD):
                report = self._add_standard(self._standard, tallies, figures)
        for name, metric in self.metric_objects.items():
            if name not in self._failures:
                with self._tolerating(name):
                    values = metric.figures(name, [of_rank[name] for of_rank in states])
                    del figures[name]
                    figures.update(values)
        asked = [*self.names, _STANDARD] if self._has_asked else self.names
        self._note_once({name: reason for name, reason in self._failures.items() if name in asked})
        return figures, report

    def _add_standard(self, standard: StandardMetrics, tallies: Any, figures: dict[str, float]) -> ClassReport | None:
        tally, *others = tallies
        for other in others:
            tally.merge(other)
        if not tally.num_rows:
            raise ValueError("all targets are negative or void, and so ignored")
        for name in standard.names:
            if name not in self.metric_objects:
                with self._tolerating(name):
                    figures[name] = tally.figure(name)
        if isinstance(tally, ClassTally) and tally.num_void and "void" not in self._noted:
            self._noted.add("void")
            self._note(f"the metrics leave out {tally.num_void:,} targets that are {VOID}, which is no class")
        may_have_sigmoid = self._task is not None and standard.form.kind == "labels" and not tally.has_logits
        if may_have_sigmoid and "logits" not in self._noted:
            self._noted.add("logits")
            self._note(
                warning(
                    "outputs-may-be-probabilities",
                    "all outputs are from 0 to 1: if they are probabilities, metric_inputs() must return logits",
                )
            )
        return ClassReport.of(tally, standard.form.class_names, standard.positive_name) if standard.has_report else None

    @contextmanager
    def _tolerating(self, *names: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            for name in names:
                self._failures.setdefault(name, f"{type(error).__name__}: {error}")

    def note_failures(self, ranks: Group | None = None) -> None:
        """Say which methods of the task have failed on this rank, or on any of `ranks`, which then all call this."""
        if self._task is not None:
            failures = self._engine.metric_failures
            for of_rank in ranks.comm.gather_objects(failures) if ranks else [failures]:
                self._note_once(of_rank)

    def _note_once(self, failures: Mapping[str, str]) -> None:
        for name, reason in failures.items():
            if name not in self._noted and self._ranks.rank == 0:
                self._noted.add(name)
                self._note(f"{name} could not be computed ({reason:.300}); whenever that happens, the value is unknown")


def _known_length(samples: Any) -> int:
    """0 for a `TaskStream`, whose scores are counted as they come."""
    return 0 if samples is None or hasattr(samples, "open_source") else len(samples)
