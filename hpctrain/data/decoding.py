"""Converts the outputs of a trained model to labels, or to values in the units and the layout of its data."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from hpctrain.data.dataset import Preparation
from hpctrain.data.preparation_file import from_arrays, stored_layout

MOST_CLASS_COLUMNS = 100
"""The probabilities of more classes are one column of arrays."""


@dataclass(frozen=True)
class Decoding:
    """The inverse of a preparation.

    Attributes:
        prepare: the preparation.
        sample_shape, channels_last, target_shape: see `preparation_file`.
        reconstructs: the model predicts its inputs.
        is_binary: its loss is binary cross-entropy.
    """

    prepare: Preparation
    reconstructs: bool
    sample_shape: tuple[int, ...]
    target_shape: tuple[int, ...]
    channels_last: bool
    is_binary: bool

    @classmethod
    def of(cls, arrays: Mapping[str, np.ndarray], loss: str, reconstructs: bool) -> Decoding:
        """The decoding for a saved preparation."""
        sample_shape, channels_last = stored_layout(arrays)
        target_shape = tuple(arrays["target_shape"].tolist())
        is_binary = loss == "binary_cross_entropy"
        return cls(from_arrays(arrays), reconstructs, sample_shape, target_shape, channels_last, is_binary)

    @property
    def classes(self) -> np.ndarray | None:
        """The labels that the model chooses from; None if it computes values."""
        return None if self.reconstructs else self.prepare.targets.classes

    def predictions(self, outputs: np.ndarray) -> np.ndarray:
        """See `TrainedModel.predict`."""
        if self.reconstructs:
            return self.samples(outputs)
        if self.is_binary:
            outputs = np.exp(-np.logaddexp(0, -outputs))
        answers = self.prepare.targets.decode(outputs)
        if self.classes is not None:
            return answers
        return self._as_stored(answers.reshape(len(answers), *self.target_shape))

    def samples(self, inputs: np.ndarray) -> np.ndarray:
        """Convert inputs of the model back to the format of the data."""
        transform = self.prepare.transform
        assert transform.shift is not None
        assert transform.divisor is not None
        return self._as_stored(inputs.reshape(len(inputs), *transform.shape) * transform.divisor + transform.shift)

    def _as_stored(self, images: np.ndarray) -> np.ndarray:
        """With channels last, if the data has this format."""
        is_turned = self.channels_last and images.shape[2:] == self.prepare.transform.shape[1:]
        return np.moveaxis(images, 1, -1) if is_turned else images


def probability_columns(scores: np.ndarray, classes: np.ndarray) -> dict[str, np.ndarray]:
    """The columns for (n, classes) scores. Text has scores at each position, and gets only the highest probability."""
    by_class = np.ascontiguousarray(np.moveaxis(scores, -1, 0))  # NumPy is slow along a short last axis
    by_class = np.exp(by_class - by_class.max(axis=0))
    by_class /= by_class.sum(axis=0)
    columns = {"probability": by_class.max(axis=0)}
    if scores.ndim > 2:
        return columns
    if len(classes) > MOST_CLASS_COLUMNS:
        return {**columns, "probabilities": by_class.T}
    return columns | {f"probability_{label}": row for label, row in zip(classes.tolist(), by_class, strict=True)}
