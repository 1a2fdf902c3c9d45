"""The samples that each timed step of a run has computed. The last batch of an epoch is usually short."""

from __future__ import annotations

from collections.abc import Mapping
from math import isclose
from typing import Any

import numpy as np


def samples_of_steps(summary: Mapping[str, Any], num_steps: int) -> np.ndarray | None:
    """The samples of all ranks in each of the last `num_steps` steps; None if the summary does not tell them."""
    recorded = summary.get("step_samples")
    if recorded is None:
        samples = _from_totals(summary, num_steps)
    else:
        samples = np.array([recorded["others"].get(str(row), recorded["usual"]) for row in range(-num_steps, 0)])
    if samples is None or not samples.any():  # a loop without run.loader counts none
        return None
    return samples


def steps_per_epoch(summary: Mapping[str, Any]) -> int:
    """The steps of an epoch; 0 if they are not known."""
    if timed := summary.get("pauses", {}).get("epoch_ends", {}).get("steps_per_epoch"):
        return int(timed)
    return round(summary["steps"] / summary["epochs"]) if summary.get("epochs") else 0


def _from_totals(summary: Mapping[str, Any], num_steps: int) -> np.ndarray | None:
    """For a run that has recorded only its overall rate, which gives the sum of its samples.

    What that sum lacks of full batches is missing from the last step of each epoch. None if this does not come out
    even, as with a batch sampler, or with several batches in a step.
    """
    batch_size, all_steps, epoch_length = summary["batch_size"], summary["steps"], steps_per_epoch(summary)
    total = (summary["samples_per_second"] or 0) * summary["train_seconds"]
    if not (batch_size and total and isclose(total, round(total), abs_tol=0.01)):
        return None
    samples = np.full(num_steps, batch_size)
    missing = all_steps * batch_size - round(total)
    if not missing:
        return samples
    num_epochs = all_steps // epoch_length if epoch_length else 0
    if not num_epochs or missing % num_epochs or not 0 < missing // num_epochs < batch_size:
        return None
    steps = np.arange(all_steps - num_steps, all_steps) + 1
    samples[steps % epoch_length == 0] -= missing // num_epochs
    return samples
