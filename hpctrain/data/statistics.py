"""Count, mean and squared deviation of samples, which can be merged.

Merging follows Chan, Golub and LeVeque, "Updating formulae and a pairwise algorithm for computing sample variances"
(1979). The mean is stored as a sum of two doubles: far from zero (mean 1e8, deviation 1) one double resolves the mean
only to 1e-8, and the difference of two such means would change the tenth digit of the merged deviation.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import numpy as np

CONSTANT_ULPS = 16
"""A deviation below this many units in the last place of the mean is rounding: the feature is constant."""
_BLOCK_VALUES = 2**17  # are measured at once, so that their float64 form stays in the cache of the processor
_LEAST_BLOCK_WIDTH = 256  # narrower blocks are slow


@dataclass(frozen=True)
class Moments:
    """Moments of every position of a sample, each over the finite values at this position.

    All arrays have the same shape.

    Attributes:
        count: int64, number of finite values, which may differ between positions.
        mean: float64, 0 if there are no values.
        mean_rest: float64, the rounding error of `mean`: the exact mean is `mean + mean_rest`.
        m2: float64, the sum of squared deviations from the mean.
    """

    count: np.ndarray
    mean: np.ndarray
    mean_rest: np.ndarray
    m2: np.ndarray

    @classmethod
    def empty(cls, shape: tuple[int, ...]) -> Moments:
        """Moments of no samples: the neutral element of `merge`."""
        zeros = np.zeros(shape)
        return cls(np.zeros(shape, dtype=np.int64), zeros, zeros, zeros)

    @classmethod
    def of(cls, samples: np.ndarray) -> Moments:
        """Moments over the first axis of (n, *shape) real values, n >= 0."""
        width = math.prod(samples.shape[1:])
        num_blocks = min(samples.size // _BLOCK_VALUES, width // _LEAST_BLOCK_WIDTH)
        if num_blocks < 2 or not samples.flags.c_contiguous:
            return cls._of_block(samples)
        # NumPy adds such rows one after the other, so blocks of columns give the same bits.
        blocks = np.array_split(samples.reshape(len(samples), width), num_blocks, axis=1)
        arrays = zip(*(cls._of_block(block)._arrays for block in blocks), strict=True)
        return cls(*map(np.concatenate, arrays)).reshaped(samples.shape[1:])

    @classmethod
    def _of_block(cls, samples: np.ndarray) -> Moments:
        values = np.asarray(samples, dtype=np.float64)
        with np.errstate(over="ignore", invalid="ignore"):
            total = values.sum(axis=0)
        has_gaps = not np.isfinite(total).all()  # which saves a pass; a sum that overflows is only computed again
        seen = np.isfinite(values) if has_gaps else np.True_

        def without_gaps(array: np.ndarray) -> np.ndarray:
            return np.where(seen, array, 0.0) if has_gaps else array

        count: Any = np.full(values.shape[1:], len(values), np.int64)
        if has_gaps:
            values = without_gaps(values)
            count, total = seen.sum(axis=0), values.sum(axis=0)
        divisor = np.maximum(count, 1)
        mean = total / divisor
        is_copy = samples.dtype != np.float64
        rest = without_gaps(np.subtract(values, mean, out=values if is_copy else None))
        mean_rest = rest.sum(axis=0) / divisor
        rest -= mean_rest
        m2 = np.square(without_gaps(rest), out=rest).sum(axis=0)
        return cls(count, *_two_sum(mean, mean_rest), m2)

    def merge(self, other: Moments) -> Moments:
        """Moments of the samples of both."""
        both = Moments(*(np.stack(pair) for pair in zip(self._arrays, other._arrays, strict=True)))
        return both.pooled((0,)).reshaped(self.count.shape)

    def pooled(self, axes: tuple[int, ...]) -> Moments:
        """Moments of the values of all positions along `axes` together; those axes remain, with length 1."""
        count = self.count.sum(axis=axes, keepdims=True)
        weight = self.count / np.maximum(count, 1)
        origin = (self.mean * weight).sum(axis=axes, keepdims=True)
        offset = (self.mean - origin) + self.mean_rest
        rest = (offset * weight).sum(axis=axes, keepdims=True)
        m2 = (self.m2 + self.count * np.square(offset - rest)).sum(axis=axes, keepdims=True)
        return Moments(count, *_two_sum(origin, rest), m2)

    def reshaped(self, shape: tuple[int, ...]) -> Moments:
        """The same moments with their positions in the shape `shape`."""
        return Moments(*(array.reshape(shape) for array in self._arrays))

    def split(self, starts: np.ndarray) -> list[Moments]:
        """The moments of consecutive ranges of flat positions, as `np.split` divides them."""
        parts = (np.split(array.ravel(), starts) for array in self._arrays)
        return [Moments(*arrays) for arrays in zip(*parts, strict=True)]

    def counting(self, samples: int) -> Moments:
        """The moments after every missing value is replaced by the mean: `samples` values at each position."""
        return Moments(np.full_like(self.count, samples), self.mean, self.mean_rest, self.m2)

    @property
    def deviation(self) -> np.ndarray:
        """Standard deviation (divided by count, not count - 1); 1 if the values do not vary."""
        return np.where(self.varies, self._deviation, 1.0)

    @property
    def varies(self) -> np.ndarray:
        """Whether values differ by more than rounding."""
        return np.asarray(self._deviation > CONSTANT_ULPS * np.finfo(np.float64).eps * np.abs(self.mean))

    @property
    def _deviation(self) -> np.ndarray:
        count = np.maximum(self.count, 1)
        variance = self.m2 / count
        return np.asarray(np.sqrt(variance))

    @property
    def _arrays(self) -> tuple[np.ndarray, np.ndarray, np.ndarray, np.ndarray]:
        return self.count, self.mean, self.mean_rest, self.m2


def merge_all(parts: Iterable[Moments], shape: tuple[int, ...]) -> Moments:
    """Moments of the samples of all parts, which have the same shape; there may be none."""
    return functools.reduce(Moments.merge, parts, Moments.empty(shape))


def _two_sum(a: np.ndarray, b: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """The rounded sum and its rounding error (Knuth): together exactly a + b."""
    total = a + b
    b_part = total - a
    return total, (a - (total - b_part)) + (b - b_part)
