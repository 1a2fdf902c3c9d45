"""Chooses the loss of a job, which fits its data, and applies its settings."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from math import prod
from typing import Any

import numpy as np

from hpctrain.arrays.host_transfers import array_like
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.data.dataset import Dataset
from hpctrain.data.sources.names import shown
from hpctrain.errors import ModelError, SettingsError
from hpctrain.job.sections.training import LOSSES, Training
from hpctrain.nn.loss import Loss, SplitClasses

_CERTAINLY_ZERO = -1e4  # a logit whose sigmoid is 0 in every dtype


def choose_loss(wanted: str, settings: Training, data: Dataset) -> str:
    """The name of the loss; `wanted` may also be "auto".

    Raises SettingsError if it does not fit the targets or the settings.
    """
    if ":" in wanted:  # the settings have ruled out smoothing and weights, and have said what the targets are
        return wanted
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
    if weights := settings.class_weights:
        if name not in ("cross_entropy", "binary_cross_entropy"):
            raise SettingsError(f'training.class_weights needs classes, but the loss of this job is "{name}": omit it')
        if len(weights) != data.num_outputs or not any(weights):
            kind = f"classes, in this order: {shown(data.class_names)}" if data.num_classes else "labels"
            raise SettingsError(
                f"training.class_weights has {len(weights)} numbers, but needs one, not all 0, for each of the "
                f"{data.num_outputs} {kind}"
            )
    return name


class _LossWeights:
    """The weights of classes or labels. They are copied to a device once, and not in each step."""

    def __init__(self, weights: Sequence[float]) -> None:
        self.values = np.array(weights, np.float64)
        self._copies: dict[tuple[Any, ...], Any] = {}

    def like(self, array: Any, length: int) -> Any:
        """With the library, dtype and device of `array`. A model may have further outputs, whose weight is 1."""
        key = type(array), array.dtype, str(getattr(array, "device", "")), length
        if key not in self._copies:
            padded = np.pad(self.values, (0, length - len(self.values)), constant_values=1.0)
            self._copies[key] = array_like(array, padded)
        return self._copies[key]


class ClassWeights:
    """Makes a cross-entropy torch's weighted mean: its sum over the global batch, divided by that of the weights."""

    METRICS = ("loss", "accuracy", "weighted loss", "weight")

    def __init__(self, weights: Sequence[float], function: Callable[..., Sequence[Any]], classes: int | None) -> None:
        """`classes`: the number of all, if the logits are only those of some."""
        self._weights, self._function, self._classes = _LossWeights(weights), function, classes
        self.scale: Any = 1.0  # `ReplayableEngine` replaces it by a tensor

    def begin_step(self, targets: np.ndarray, group: Group | None) -> None:
        """The step divides by the samples, so scale by their mean weight in the batch of the ranks of `group`."""
        counts = np.bincount(targets.reshape(-1), minlength=len(self._weights.values))
        if group is not None:  # whole numbers, so any mesh gets the same bits; ranks of a replica count alike
            group.all_reduce(counts, Op.SUM)
        mean = float((counts / max(int(counts.sum()), 1) * self._weights.values).sum())
        self.scale = 1 / mean if mean else 0.0

    def __call__(self, *arguments: Any) -> Sequence[Any]:
        """The function of the `Loss`."""
        *_, logits, targets = arguments
        weights = self._weights.like(logits, self._classes or logits.shape[-1])
        loss, *gradient, num_right = self._function(*arguments, weights=weights)
        weight = weights[targets].sum() / prod(targets.shape[1:])
        scaled = [value * self.scale for value in (loss, *gradient)]
        return *scaled, num_right, loss if gradient else loss.detach(), weight


def reported(means: dict[str, float]) -> dict[str, float]:
    """The means over samples of the metrics of a built-in loss, with a weighted loss in the place of its two parts."""
    if "weight" in means:
        total, weight = means.pop("weighted loss"), means.pop("weight")
        means["loss"] = total / weight if weight else 0.0
    return means


def _with_label_weights(function: Callable[..., Sequence[Any]], weights: _LossWeights, *arguments: Any) -> Any:
    return function(*arguments, weights=weights.like(arguments[-1], len(weights.values)))


def _with_mask(function: Callable[..., Sequence[Any]], exact: float, scale: float, *arguments: Any) -> Sequence[Any]:
    """A mean over the points whose targets are not NaN.

    `exact`: the output that has neither a loss nor a gradient for a target of 0. `scale`: all points of a sample by
    the unmasked ones. It is that of whole samples, so a rank may have any of their rows.
    """
    *library, outputs, targets = arguments
    if library:
        (xp,) = library
        is_masked = xp.isnan(targets)
        loss, gradient, *others = function(xp, xp.where(is_masked, exact, outputs), xp.where(is_masked, 0, targets))
        sums = [loss * scale, gradient * scale]
    else:
        is_masked = targets.isnan()
        outputs = outputs.reshape(targets.shape).masked_fill(is_masked, exact)
        loss, *others = function(outputs, targets.masked_fill(is_masked, 0))
        sums = [loss * scale]
    if exact:  # binary cross-entropy has counted the masked points as right
        sums.append((others[0] - is_masked.sum() / targets.shape[1]) * scale)
    return sums


def build_own_loss(name: str, samples: Dataset, classes: SplitClasses | None, *, is_torch: bool) -> Loss:
    """The loss for the user's function "module:function". Raises ModelError. `classes`: see `build_loss`."""
    from hpctrain.train.engines.own_loss import OwnArrayLoss, OwnTorchLoss

    if classes:
        raise _split_error(name, classes)
    if samples.targets.mask is not None:
        raise ModelError(
            f'training.loss is "{name}", but only built-in losses leave out the points at which no sample has a '
            "target: use one of them, or write a task"
        )
    has_classes = samples.num_classes is not None
    function = (OwnTorchLoss if is_torch else OwnArrayLoss)(name, has_classes=has_classes)
    return Loss(function, ("loss", "accuracy") if has_classes else ("loss",))


def _split_error(name: str, classes: SplitClasses) -> ModelError:
    return ModelError(
        f"parallel.tensor={classes.axis.size}: each rank only has some outputs of the last layer, but the "
        f'loss "{name}" needs all: in your own model use column(gather=True) for this layer, otherwise '
        "parallel.tensor=1"
    )


def build_loss(
    name: str,
    settings: Training,
    losses: Mapping[str, Loss],
    split_cross_entropy: Callable[..., Sequence[Any]] | None,
    classes: SplitClasses | None,
    mask: np.ndarray | None = None,
) -> Loss:
    """One of the `losses` of a library, with its settings.

    `classes`: if the model returns the logits of only some, which only the library's `split_cross_entropy` accepts.
    Raises ModelError for any other loss. `mask`: see `Targets`.
    """
    loss = losses[name]
    if classes:
        if name != "cross_entropy":
            raise _split_error(name, classes)
        assert split_cross_entropy is not None
        loss = replace(loss, function=partial(split_cross_entropy, classes=classes))
    if settings.label_smoothing:
        loss = replace(loss, function=partial(loss.function, label_smoothing=settings.label_smoothing))
    if settings.class_weights and name == "cross_entropy":
        weighted = ClassWeights(settings.class_weights, loss.function, classes.number if classes else None)
        return Loss(weighted, weighted.METRICS, weighted)
    if settings.class_weights:
        loss = replace(loss, function=partial(_with_label_weights, loss.function, _LossWeights(settings.class_weights)))
    if mask is not None:
        exact = _CERTAINLY_ZERO if name == "binary_cross_entropy" else 0.0
        loss = replace(loss, function=partial(_with_mask, loss.function, exact, len(mask) / int((~mask).sum())))
    return loss
