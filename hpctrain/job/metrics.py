"""The metrics of a job by name, and whether higher or lower is better."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import NamedTuple

from hpctrain.errors import SettingsError
from hpctrain.job.sections.training import LOSSES
from hpctrain.job.settings import Job

METRICS = (
    "perplexity",
    "accuracy",
    "reconstruction_error",
    "classifier_accuracy",
    "generator_loss",
    "dropped_tokens",
    "loss",
)
"""All metrics, the most informative first."""
MORE_IS_BETTER = frozenset({"accuracy", "classifier_accuracy"})
SHARES = MORE_IS_BETTER | {"dropped_tokens"}
"""Metrics from 0 to 1."""


def metrics_of(job: Job) -> tuple[str, ...]:
    """The metrics of an evaluation, in the order of `METRICS`.

    `accuracy` is included if only the data will show whether there are classes.
    """
    loss = "adversarial" if job.draws else "cross_entropy" if job.loss == "auto" else job.loss
    if job.has_own_loss:
        found = {"loss"} if job.predicts == "values" else {"loss", "accuracy"}
    else:
        found = {"loss", *LOSSES[loss].metrics}
    # perplexity follows from the loss only without label smoothing and class weights
    if loss == "cross_entropy" and job.reads_text and not (job.training.label_smoothing or job.training.class_weights):
        found.add("perplexity")
    if job.model.experts > 1:
        found.add("dropped_tokens")
    return tuple(name for name in METRICS if name in found)


_WORDS = {
    "min": {"loss", "error", "err", "mse", "rmse", "mae", "mape", "nll", "perplexity", "crps", "wer", "cer", "dropped"},
    "max": {"accuracy", "acc", "auc", "auroc", "f1", "precision", "recall", "iou", "dice", "r2", "psnr", "ssim"},
}
"""Words in the name of a metric that say which values are better."""


class OpenNames(list[str]):
    """The names of the figures of a job that may have others too, such as those that its callbacks log."""


class WatchedMetric(NamedTuple):
    """A figure by its name in `final` of the summary, and whether its "min" or its "max" is best."""

    name: str
    mode: str

    def gain(self, value: float, other: float) -> float:
        """By how much `value` is better."""
        return value - other if self.mode == "max" else other - value


def watched_metric(
    setting: str, name: str, mode_setting: str, mode: str, names: Collection[str] | None, terms: Collection[str] = ()
) -> WatchedMetric:
    """The metric that two settings name: "loss" is "test_loss". Raises SettingsError.

    `names`: all figures; None for a script, which logs what it likes. `terms`: those of the loss, without a prefix.
    """
    if names is None:
        found = f"test_{name}" if name in ("loss", "accuracy") else name
    elif name in names or f"test_{name}" in names:
        found = name if name in names else f"test_{name}"
    elif isinstance(names, OpenNames) and f"train_{name.removeprefix('test_')}" not in names:
        found = name
    else:
        has_test = any(known.startswith("test_") for known in names)
        raise SettingsError(
            f'{setting} is "{name}", but this job has no {"such metric" if has_test else "validation data"}; it has '
            f"{', '.join(names)}{' (test_ may be left out)' * has_test}"
        )
    words = {*re.split(r"[^a-z0-9]+", found.lower())}
    is_loss = "loss" in words or found.partition("_")[2] in terms  # also dice_loss
    modes = [mode] if mode != "auto" else ["min"] if is_loss else [one for one in _WORDS if words & _WORDS[one]]
    if len(modes) != 1:
        raise SettingsError(
            f'{setting} is "{name}", whose name does not say whether less or more is better: set {mode_setting} to '
            '"min" or "max"'
        )
    return WatchedMetric(found, modes[0])
