"""`StandardMetrics`: which metrics of `training.metrics` a job computes, after a check that they fit it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from importlib.util import find_spec

from hpctrain.data.sources.names import shown
from hpctrain.errors import EnvironmentProblem, SettingsError
from hpctrain.job.settings import Training
from hpctrain.train.scores.class_report import MOST_IN_MATRIX
from hpctrain.train.scores.output_format import OutputFormat
from hpctrain.train.scores.tally import ClassTally, ValueTally

OF_VALUES = ("mae", "r2")
_OF_COUNTS = ("precision", "recall", "f1", "iou")
_OF_SCORES = ("auroc", "average_precision")
MOST_SCORES = 50_000_000
_MOST_UNASKED_SCORES = 10_000_000


def check_scikit_learn(names: Sequence[str]) -> None:
    """Raise EnvironmentProblem if these metrics need it, and it is not installed. Imports nothing."""
    for name in names:
        if name not in OF_VALUES and find_spec("sklearn") is None:
            raise EnvironmentProblem(
                f'training.metrics contains "{name}", which needs scikit-learn: pip install "hpctrain[report]"'
            )


@dataclass(frozen=True)
class StandardMetrics:
    """`positive` is the number of the positive class, and `most_scores` limits those that all ranks keep together."""

    form: OutputFormat
    names: tuple[str, ...]
    positive: int
    most_scores: int
    has_report: bool

    @classmethod
    def choose(cls, form: OutputFormat, training: Training, num_samples: int, *, adds_others: bool) -> StandardMetrics:
        """`adds_others`: also a report, and all metrics that fit and are cheap. Raises SettingsError."""
        names: list[str] = [*training.metrics]
        fitting = OF_VALUES if form.kind == "values" else (*_OF_COUNTS, *_OF_SCORES)
        num_scores = num_samples * form.rows_per_sample * (1 if form.is_binary else form.width)
        for name in names:
            if name not in fitting:
                raise SettingsError(f'it predicts {form.kind}, which have {", ".join(fitting)}, but no "{name}"')
            if name in _OF_SCORES and num_scores > MOST_SCORES:
                raise SettingsError(
                    f'"{name}" would keep {num_scores:,} scores in memory, and the limit is {MOST_SCORES:,}; omit it, '
                    "or evaluate fewer samples"
                )
        most_scores = MOST_SCORES if {*names} & {*_OF_SCORES} else 0
        if adds_others:
            names += [name for name in fitting if name != "iou" or form.rows_per_sample > 1]
            if not most_scores and num_scores <= _MOST_UNASKED_SCORES:
                most_scores = _MOST_UNASKED_SCORES
        if training.ignored_label >= 0:
            form = replace(form, ignored=_ignored_target(form, training.ignored_label))
        positive = _positive_class(form, training.positive_class)
        return cls(form, (*dict.fromkeys(names),), positive, most_scores, adds_others and form.kind != "values")

    @property
    def positive_name(self) -> str | None:
        """The name of the positive class, if there are two classes."""
        return self.form.class_names[self.positive] if self.form.is_binary else None

    def new_tally(self) -> ClassTally | ValueTally:
        """An empty tally for one evaluation."""
        if self.form.kind == "values":
            return ValueTally(self.form)
        counts_pairs = self.has_report and self.form.width <= MOST_IN_MATRIX
        return ClassTally(self.form, self.positive, self.most_scores, counts_pairs=counts_pairs)


def _ignored_target(form: OutputFormat, label: int) -> int:
    """Labels of the data that are numbers need not be the numbers of their classes."""
    if form.kind == "values":
        raise SettingsError("training.ignored_label needs classes or labels, but it predicts values")
    if form.kind == "classes" and str(label) in form.names:
        return form.names.index(str(label))
    return label


def _positive_class(form: OutputFormat, name: str) -> int:
    if not name:
        return 1
    if not form.is_binary:
        raise SettingsError(f"training.positive_class needs two classes, but it predicts {form.width} {form.kind}")
    if name not in form.class_names:  # TOML writes true for the True of pandas
        name = next((known for known in form.class_names if known.lower() == name.lower()), name)
    if name not in form.class_names:
        raise SettingsError(f'training.positive_class is "{name}", but the classes are {shown(form.class_names)}')
    return form.class_names.index(name)
