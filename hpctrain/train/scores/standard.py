"""`StandardMetrics`: which metrics of `training.metrics` a job computes, after a check that they fit it."""

from __future__ import annotations

import re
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
_OF_ONE_CLASS = (*_OF_COUNTS, "average_precision")  # auroc is the same for both of two classes
_NEGATIVE = {"0", "-1", "false", "f", "no", "n", "negative", "neg", "label_0"}
_POSITIVE = {"1", "+1", "true", "t", "yes", "y", "positive", "pos", "label_1"}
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
    """`positive` is the number of the positive class, if one is. `most_scores` limits those of all ranks together."""

    form: OutputFormat
    names: tuple[str, ...]
    positive: int | None
    most_scores: int
    has_report: bool

    @classmethod
    def choose(
        cls, form: OutputFormat, training: Training, num_samples: int, *, adds_others: bool, is_ordered: bool = True
    ) -> StandardMetrics:
        """`adds_others`: also a report, and all metrics that fit and are cheap. Raises SettingsError.

        `is_ordered`: whether the second of two classes is the positive one by default, whatever its name.
        """
        names: list[str] = [*training.metrics]
        fitting: Sequence[str] = OF_VALUES if form.kind == "values" else (*_OF_COUNTS, *_OF_SCORES)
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
        positive = _positive_class(form, training.positive_class, is_ordered=is_ordered)
        if positive is None:
            if asked := [name for name in names if name in _OF_ONE_CLASS]:
                first, second = form.class_names
                raise SettingsError(
                    f'"{asked[0]}" is that of the positive class, which may be "{first}" or "{second}": name it with '
                    "training.positive_class"
                )
            fitting = tuple(name for name in fitting if name not in _OF_ONE_CLASS)
        if adds_others:
            names += [name for name in fitting if name != "iou" or form.rows_per_sample > 1]
            if not most_scores and num_scores <= _MOST_UNASKED_SCORES:
                most_scores = _MOST_UNASKED_SCORES
        if training.ignored_label >= 0:
            form = replace(form, ignored=_ignored_target(form, training.ignored_label))
        return cls(form, (*dict.fromkeys(names),), positive, most_scores, adds_others and form.kind != "values")

    @property
    def positive_name(self) -> str | None:
        """The name of the positive class, if there are two classes and one is positive."""
        return self.form.class_names[self.positive] if self.form.is_binary and self.positive is not None else None

    def new_tally(self) -> ClassTally | ValueTally:
        """An empty tally for one evaluation."""
        if self.form.kind == "values":
            return ValueTally(self.form)
        counts_pairs = self.has_report and self.form.width <= MOST_IN_MATRIX
        positive = 1 if self.positive is None else self.positive
        return ClassTally(self.form, positive, self.most_scores, counts_pairs=counts_pairs)


def _ignored_target(form: OutputFormat, label: int) -> int:
    """Labels of the data that are numbers need not be the numbers of their classes."""
    if form.kind == "values":
        raise SettingsError("training.ignored_label needs classes or labels, but it predicts values")
    if form.kind == "classes" and str(label) in form.names:
        return form.names.index(str(label))
    return label


def _positive_class(form: OutputFormat, name: str, *, is_ordered: bool) -> int | None:
    if not name:
        return 1 if is_ordered or not form.is_binary else _evident_positive(form.class_names)
    if not form.is_binary:
        raise SettingsError(f"training.positive_class needs two classes, but it predicts {form.width} {form.kind}")
    if name not in form.class_names:  # TOML writes true for the True of pandas
        name = next((known for known in form.class_names if known.lower() == name.lower()), name)
    if name not in form.class_names:
        raise SettingsError(f'training.positive_class is "{name}", but the classes are {shown(form.class_names)}')
    return form.class_names.index(name)


def _evident_positive(names: Sequence[str]) -> int | None:
    """The number of the positive class in a pair such as 0 and 1, "no" and "yes", or "not_spam" and "spam"."""
    words = [name.strip().lower() for name in names]
    for number in (1, 0):
        positive, other = words[number], words[1 - number]
        is_negation = re.fullmatch(rf"(no|non|not)[ _-]?{re.escape(positive)}", other)
        if is_negation or (positive in _POSITIVE and other in _NEGATIVE):
            return number
    return None
