"""`OutputFormat`: what the outputs of a model mean, and how they become the rows that metrics compare with targets."""

from __future__ import annotations

from dataclasses import dataclass
from math import prod
from typing import Literal

import numpy as np

from hpctrain.data.open import OpenedData
from hpctrain.errors import SettingsError

VOID = 255
"""The usual target of an unlabelled pixel. With fewer classes it can mean nothing else."""


@dataclass(frozen=True)
class OutputFormat:
    """A row is a sample, or one of its pixels or tokens.

    Attributes:
        kind: logits of "classes", of which a row has one; logits of "labels", each 0 or 1; or "values".
        width: the number of outputs in a row.
        rows_per_sample: an estimate, if samples differ in size.
        is_channels_first: whether the classes or labels come before the pixels or tokens.
        names: of the classes or labels, if they have any.
        scale: converts differences of values to the units of the data.
        ignored: a target that is left out, like negative ones.
    """

    kind: Literal["classes", "labels", "values"]
    width: int
    rows_per_sample: int = 1
    is_channels_first: bool = False
    names: tuple[str, ...] = ()
    scale: np.ndarray | float = 1.0
    ignored: int = -1

    @property
    def is_multi_label(self) -> bool:
        """Whether there are several labels. A single one counts as two classes."""
        return self.kind == "labels" and self.width > 1

    @property
    def is_binary(self) -> bool:
        """Whether metrics are those of a positive class."""
        return (self.kind, self.width) in (("classes", 2), ("labels", 1))

    @property
    def class_names(self) -> tuple[str, ...]:
        """The name of each class or label, or else its number."""
        number = 2 if self.is_binary else self.width
        return self.names if len(self.names) == number else tuple(map(str, range(number)))

    def rows(self, outputs: np.ndarray, targets: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return outputs (rows, columns), and targets like them, or class numbers (rows,). Raises ValueError."""
        if self.kind == "classes":
            outputs = np.moveaxis(outputs, 1, -1) if self.is_channels_first else outputs
            outputs = outputs.reshape(targets.size, outputs.shape[-1])[:, : self.width]  # a model may have spare ones
            classes = targets.ravel().astype(np.int64)
            is_counted = (classes >= 0) & (classes != self.ignored)
            classes = classes[is_counted]
            if (largest := int(classes[classes != VOID].max(initial=0))) >= self.width:
                raise ValueError(f"a target is {largest}, but there are only {self.width} classes{_advice(largest)}")
            return outputs[is_counted], classes
        targets = self._columns(targets.reshape(outputs.shape))
        outputs = self._columns(outputs)
        if self.kind == "values":
            return outputs, targets
        targets = np.where((targets == self.ignored) | np.isnan(targets), np.int8(-1), targets)
        if not (targets <= 1).all():
            raise ValueError(f"a target is {targets.max():g}, but labels are 0 or 1{_advice(targets.max())}")
        labels = np.where(targets < 0, -1, targets > 0.5).astype(np.int8)
        if self.is_multi_label:
            return outputs, labels
        logits = outputs[labels >= 0]
        return np.stack([np.zeros_like(logits), logits], axis=1), labels[labels >= 0].astype(np.int64)

    def _columns(self, array: np.ndarray) -> np.ndarray:
        if self.is_channels_first:
            array = array.reshape(len(array), self.width, -1).swapaxes(1, 2)
        elif self.width > 1 and array.size != len(array) * self.width:
            raise ValueError(f"outputs have shape {array.shape}, but earlier ones had {self.width} columns")
        return array.reshape(-1, self.width)


def _advice(target: float) -> str:
    return f"; if it means that there is no label, set training.ignored_label={target:g}"


def format_of_data(data: OpenedData, loss: str, *, reads_text: bool) -> OutputFormat:
    """The format for a built-in loss. Raises SettingsError."""
    samples = data.train
    if loss in ("adversarial", "reconstruction"):
        raise SettingsError(f'its loss is "{loss}", so it predicts no targets')
    if samples.num_classes:
        positions = prod(samples.sample_shape) if reads_text else 1
        return OutputFormat("classes", samples.num_classes, positions, names=samples.class_names)
    if loss != "binary_cross_entropy":
        units = samples.targets.units
        return OutputFormat("values", samples.num_outputs, scale=units[1] if units else 1.0)
    if len(data.preparation.get("target_shape", ())) < 2:
        return OutputFormat("labels", samples.num_outputs)
    pixels = prod(samples.sample_shape[-2:])
    if samples.num_outputs % pixels:  # a mask of another size than the image
        pixels = samples.num_outputs
    return OutputFormat("labels", samples.num_outputs // pixels, pixels, is_channels_first=True)
