"""Chooses the loss of a job, which fits its data, and applies its settings."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from hpctrain.data.dataset import Dataset
from hpctrain.errors import ModelError, SettingsError
from hpctrain.job.sections.training import LOSSES, Training
from hpctrain.nn.loss import Loss, SplitClasses


def choose_loss(wanted: str, settings: Training, data: Dataset) -> str:
    """The name of the loss; `wanted` may also be "auto".

    Raises SettingsError if it does not fit the targets or the settings.
    """
    usual = "mse" if data.num_classes is None else "cross_entropy"
    name = usual if wanted == "auto" else wanted
    if {LOSSES[name].targets, LOSSES[usual].targets} == {"classes", "values"}:
        several = ", or save the label of each sample, as targets.argmax(1) is" if data.num_outputs > 1 else ""
        raise SettingsError(
            f'training.loss is "{name}", but the targets are real numbers, not classes: use "{usual}"{several}'
        )
    if settings.label_smoothing and name != "cross_entropy":
        raise SettingsError(
            f"training.label_smoothing={settings.label_smoothing} only works with class targets, but the "
            f'loss of this job is "{name}": omit it'
        )
    return name


def build_loss(
    name: str,
    settings: Training,
    losses: Mapping[str, Loss],
    split_cross_entropy: Callable[..., Sequence[Any]],
    classes: SplitClasses | None,
) -> Loss:
    """One of the `losses` of a library, with its settings.

    `classes`: if the model returns the logits of only some, which only the library's `split_cross_entropy` accepts.
    Raises ModelError for any other loss.
    """
    loss = losses[name]
    if classes:
        if name != "cross_entropy":
            raise ModelError(
                f"parallel.tensor={classes.axis.size}: each rank only has some outputs of the last layer, but the "
                f'loss "{name}" needs all: in your own model use column(gather=True) for this layer, otherwise '
                "parallel.tensor=1"
            )
        loss = replace(loss, function=partial(split_cross_entropy, classes=classes))
    if settings.label_smoothing:
        loss = replace(loss, function=partial(loss.function, label_smoothing=settings.label_smoothing))
    return loss
