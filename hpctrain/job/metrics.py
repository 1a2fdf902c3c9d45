"""The metrics of a job by name, and whether higher or lower is better."""

from __future__ import annotations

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
    found = {"loss", *LOSSES[loss].metrics}
    # perplexity follows from the loss only without label smoothing
    if loss == "cross_entropy" and job.reads_text and not job.training.label_smoothing:
        found.add("perplexity")
    if job.model.experts > 1:
        found.add("dropped_tokens")
    return tuple(name for name in METRICS if name in found)
