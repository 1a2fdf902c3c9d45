"""Converts the values of a file to inputs of a model: shape, missing values, normalisation, dtype."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate
from operator import mul
from typing import Literal

import numpy as np

from hpctrain.data.statistics import Moments
from hpctrain.errors import DataError

NormalizePer = Literal["feature", "sample_shape"]

_BLOCK_VALUES = 2**15  # are converted at once, so that their float64 form stays in the cache of the processor


@dataclass(frozen=True)
class Transform:
    """A pure function of a sample's values, the same on every rank.

    It computes in float64 for any input and output dtype, so that large values far from zero keep their differences.

    Attributes:
        shape: of one sample.
        dtype: of the result; int64 for tokens and ids.
        fill: replaces missing and infinite values; None if there are none.
        shift: is subtracted; None: nothing.
        divisor: divides the result; None: nothing.
        num_masked: for a note, the points that have no value in any training sample.
    """

    shape: tuple[int, ...]
    dtype: np.dtype
    fill: np.ndarray | None = None
    shift: np.ndarray | None = None
    divisor: np.ndarray | float | None = None
    num_masked: int = 0

    def part(self, rows: range) -> Transform:
        """The same transform for samples restricted to these rows of (..., height, width)."""
        *leading, height, width = self.shape

        def cut(values: np.ndarray | float | None) -> np.ndarray | float | None:
            """For arrays with a value for each position; others apply to all rows."""
            is_cut = isinstance(values, np.ndarray) and values.ndim > 1 and values.shape[-2] == height > 1
            return values[..., rows.start : rows.stop, :] if is_cut else values  # type: ignore[index]

        shape = *leading, len(rows), width
        return Transform(shape, self.dtype, *map(cut, (self.fill, self.shift, self.divisor)))  # type: ignore[arg-type]

    def of_features(self, features: range) -> Transform:
        """The same transform for flattened samples restricted to these numbers."""

        def cut(values: np.ndarray | float | None) -> np.ndarray | float | None:
            if not isinstance(values, np.ndarray):
                return values
            return np.broadcast_to(values, self.shape).reshape(-1)[features.start : features.stop]

        cuts = map(cut, (self.fill, self.shift, self.divisor))
        return Transform((len(features),), self.dtype, *cuts)  # type: ignore[arg-type]

    def __call__(self, raw: np.ndarray) -> np.ndarray:
        """(n, *any) values to (n, *shape) inputs. Raises DataError if a value does not fit the dtype."""
        values = raw.reshape(len(raw), *self.shape)
        if self.dtype.kind == "i" and values.dtype.kind == "f":  # a table gives its whole numbers as floats
            _check_whole(values)
        block = max(_BLOCK_VALUES // max(math.prod(self.shape), 1), 1)
        is_scaled = self.shift is not None or self.divisor is not None
        if len(values) <= block or not is_scaled or not values.flags.c_contiguous:
            return self._converted(values)
        inputs = np.empty(values.shape, self.dtype)
        for start in range(0, len(values), block):
            self._converted(values[start : start + block], inputs[start : start + block])
        return inputs

    def _converted(self, values: np.ndarray, into: np.ndarray | None = None) -> np.ndarray:
        if self.fill is not None:
            values = np.where(np.isfinite(values), values, self.fill)
        out = None
        # A conversion of its own is faster. For other layouts NumPy chooses that of the result, which kernels notice.
        if values.flags.c_contiguous and (self.shift is not None or self.divisor is not None):
            values = out = values.astype(np.float64)
        if self.shift is not None:
            values = out = np.subtract(values, self.shift, dtype=np.float64, out=out)
        if self.divisor is not None:
            values = np.divide(values, self.divisor, dtype=np.float64, out=out)
        try:
            with np.errstate(over="raise"):
                if into is None:
                    return values.astype(self.dtype, copy=False)
                into[...] = values
                return into
        except FloatingPointError:
            raise DataError(
                f"an input has the value {np.abs(values).max():g}, too large for {self.dtype}: set data.scale, or "
                'set training.dtype to "float64"'
            ) from None


def _check_whole(values: np.ndarray) -> None:
    is_whole = (np.trunc(values) == values) & (np.abs(values) < np.float64(2**63))
    if not is_whole.all():
        raise DataError(
            f"the model takes ids, but an input is {values[~is_whole][0]:g}, and not a whole number. To mix ids with "
            "real numbers, set takes_ids = False on the model and data.normalize=none, and convert the ids in a layer"
        )


def fitted_shape(wanted: Sequence[int], found: tuple[int, ...], where: str) -> tuple[int, ...]:
    """The shape of one sample: `wanted`, or the shape as found if it is empty. Raises DataError if it does not fit."""
    if not wanted:
        return found
    if any(length < 1 for length in wanted) or math.prod(wanted) != math.prod(found):
        raise DataError(
            f"data.shape is {list(wanted)}, {math.prod(wanted):,} values, but a sample of {where} has "
            f"{math.prod(found):,} values, of shape {list(found)}"
        )
    if is_torn(wanted, found):
        raise DataError(
            f"data.shape is {list(wanted)}, but a sample of {where} has shape {list(found)}, and reshaping "
            "would mix up its axes. Omit data.shape; for images with the channels last, use data.channels=last"
        )
    return tuple(wanted)


def is_torn(shape: Sequence[int], found: Sequence[int]) -> bool:
    """Whether reshaping would separate neighbouring numbers: the new shape has the same axes in another order."""
    long, others = ([length for length in its if length > 1] for its in (shape, found))
    return long != others and sorted(long) == sorted(others)


def is_joined(given: tuple[int, ...], shape: tuple[int, ...]) -> bool:
    """Whether samples have that shape, except that neighbouring dims are joined, or of length 1.

    Their numbers are then in the same order; this does not hold for channels after the pixels instead of before them.
    """
    one, other = ({1, *accumulate(lengths, mul)} for lengths in (given, shape))
    return math.prod(given) == math.prod(shape) and (one <= other or other <= one)


def per(moments: Moments, normalize_per: NormalizePer) -> Moments:
    """Moments that broadcast against a sample: of each position, or pooled for each feature.

    A feature is the last axis of a sample with one or two axes, and the first axis (the channel) with three or more.
    """
    axes = moments.count.ndim
    if normalize_per == "sample_shape" or axes < 2:
        return moments
    feature = axes - 1 if axes == 2 else 0
    return moments.pooled(tuple(axis for axis in range(axes) if axis != feature))
