"""PowerSGD: matrices as products of two thin ones, found by one step of power iteration.

For each matrix M (n x m) of a bucket, with Q (m x r) of the previous step:

    P = mean over ranks of M Q          all-reduce of r n numbers
    P = an orthonormal basis of P       on every rank, from the same bits
    Q = mean over ranks of M^T P        all-reduce of r m numbers
    the mean of M is about P Q^T        and a rank's own share of it P (M^T P)^T

With every step Q comes closer to the largest singular vectors, as long as successive gradients are similar. A column of
Q that has become 0, for example because a matrix had no gradient in a step, is initialised again, because it would stay
0. Parameters that are not matrices, or for which two thin matrices are not smaller, are sent uncompressed, together
with the first all-reduce.

The exchanged numbers are bitwise the same on all ranks. The results computed from them are too, unless processors of
different kinds round the last bit differently.

Numbers of a payload: r (n + m) for each matrix, and all others. They may be sent in 16 bits. Rounding P only changes
the basis, on all ranks alike; the errors of Q and of the other parameters go into the residual. That is not the
default, because the mean then depends on the number of senders. One all-reduce a step (P and Q in turns, or both from
the previous bases) was rejected: a small GPT then needs more samples to reach the same loss.

Vogels, Karimireddy and Jaggi 2019, "PowerSGD: practical low-rank gradient compression", algorithms 1 and 2, with one
difference: the residual of a rank is the error of its own share, while theirs is the error of the mean. The sum over
ranks is the same, and no rank accumulates the difference between its gradients and those of others.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from math import prod
from typing import Any

import numpy as np

from hpctrain.arrays.keyed_random import generator
from hpctrain.arrays.library import namespace_of
from hpctrain.arrays.portable import copy_of, empty, on_device_of, zeros
from hpctrain.compress.compressor import Collectives, Compressor, Numbers, Payload, Steps


@dataclass(frozen=True)
class BucketMatrix:
    """A parameter in a bucket as a matrix: its first dim against all others."""

    start: int
    rows: int
    columns: int

    @property
    def stop(self) -> int:
        """The end of the matrix in the bucket."""
        return self.start + self.rows * self.columns

    def of(self, bucket: Any) -> Any:
        """(rows, columns): a view into the 1-D bucket."""
        return bucket[self.start : self.stop].reshape(self.rows, self.columns)


def matrices_in(parameters: Iterable[tuple[int, Sequence[int]]], rank: int) -> list[BucketMatrix]:
    """The parameters of a bucket, among all (start, shape), that are smaller as products of matrices of rank `rank`."""
    seen = [BucketMatrix(start, shape[0], prod(shape[1:])) for start, shape in parameters if len(shape) > 1]
    return [matrix for matrix in seen if rank * (matrix.rows + matrix.columns) < matrix.rows * matrix.columns]


class PowerSgd(Compressor):
    """Payload: P of all matrices, then all other parameters, then Q of all matrices."""

    reducible = True

    def __init__(
        self,
        matrices: Sequence[BucketMatrix],
        rank: int,
        dtype: np.dtype[Any],
        seed: int,
        bucket: int,
        wire: Compressor,
    ) -> None:
        """For buckets of numbers of `dtype`; the first Q is random, a function of (seed, bucket).

        `wire` sends the numbers of a payload: `Uncompressed`, or one that rounds them.
        """
        self._wire = wire
        self._matrices = sorted(matrices, key=lambda matrix: matrix.start)
        self._rank = rank
        self._lefts = _stacked([matrix.rows for matrix in self._matrices])
        self._rights = _stacked([matrix.columns for matrix in self._matrices])
        shape = (sum(matrix.columns for matrix in self._matrices), rank)
        self._start = generator(seed, f"powersgd/{bucket}").standard_normal(shape).astype(dtype)
        self._warm = self._start.copy()
        self._num_right = prod(shape)

    def move_to(self, like: Numbers) -> None:
        """Moves the first Q."""
        self._start = on_device_of(like, self._start)
        self._warm = copy_of(self._start)

    def payload_bytes(self, length: int, itemsize: int) -> int:
        """Both factors of all matrices, and the other parameters."""
        return self._wire.payload_bytes(self._num_sent(length), itemsize)

    def encode(self, values: Numbers) -> Payload:
        """This rank's own factors. Counts as a step: the next one starts from their Q."""
        first = self._left_factors(values)
        right = self._right_factors(values, first)
        self._go_on_from(right)
        return self._wire.encode(namespace_of(first).concatenate([first, right.reshape(-1)]))

    def add(self, payload: Payload, target: Numbers, weight: float = 1.0) -> None:
        """Multiplies the factors."""
        numbers = zeros(target, self._num_sent(len(target)))
        self._wire.add(payload, numbers)
        cut = len(numbers) - self._num_right
        first, right = numbers[:cut], numbers[cut:]
        self._add_products(first, right.reshape(self._warm.shape), target, weight)
        self._add_rest(first, target, weight)

    def average(self, owed: Numbers, mean: Numbers, ranks: Collectives) -> Steps:
        """Uses two all-reduces."""
        xp = namespace_of(owed)
        first_error = self._left_factors(owed)  # until it is sent, this rank's own numbers
        first = xp.empty_like(first_error)
        yield from self._wire.average(first_error, first, ranks)
        own_right = self._right_factors(owed, first)
        right_error, right = copy_of(own_right), xp.empty_like(own_right)
        yield from self._wire.average(right_error.reshape(-1), right.reshape(-1), ranks)
        self._add_products(first, own_right - right_error, owed, -1.0)
        left = self._left(first)
        for matrix, rows, columns in self._places():
            xp.matmul(left[rows], right[columns].T, out=matrix.of(mean))
        for gap in self._gaps(len(mean)):
            mean[gap] = owed[gap] = 0
        self._add_rest(first, mean, 1.0)
        self._add_rest(first_error, owed, 1.0)
        self._go_on_from(right)

    def state(self) -> dict[str, Any]:
        """Q of all matrices, joined: (sum of their columns, rank), with the dtype of the bucket."""
        return {"right": self._warm}

    def _left_factors(self, values: Any) -> Any:
        """P of all matrices, followed by the other parameters."""
        xp, first = namespace_of(values), empty(values, self._num_left + self._num_rest(len(values)))
        left = self._left(first)
        for matrix, rows, columns in self._places():
            xp.matmul(matrix.of(values), self._warm[columns], out=left[rows])
        xp.concatenate([values[gap] for gap in self._gaps(len(values))], out=first[self._num_left :])
        return first

    def _right_factors(self, values: Any, first: Any) -> Any:
        """Orthonormalise P of all matrices; returns the matching Q of this rank."""
        xp = namespace_of(values)
        left, right = self._left(first), xp.empty_like(self._warm)
        for matrix, rows, columns in self._places():
            left[rows] = xp.linalg.qr(left[rows])[0]
            xp.matmul(matrix.of(values).T, left[rows], out=right[columns])
        return right

    def _add_rest(self, first: Any, target: Any, weight: float) -> None:
        rest = first[self._num_left :] * weight
        start = 0
        for gap in self._gaps(len(target)):
            stop = start + gap.stop - gap.start
            target[gap] += rest[start:stop]
            start = stop

    def _add_products(self, first: Any, right: Any, target: Any, weight: float) -> None:
        left, weighted = self._left(first), right * weight
        for matrix, rows, columns in self._places():
            view = matrix.of(target)
            # With `out`, torch's autocast does not round the product to 16 bits.
            view += namespace_of(view).matmul(left[rows], weighted[columns].T, out=empty(view, view.shape))

    def _go_on_from(self, right: Any) -> None:
        """Start the next step from `right`, unless it contains values that are not finite."""
        xp = namespace_of(right)
        renewed = xp.empty_like(right)
        for columns in self._rights:
            renewed[columns] = xp.where(right[columns].any(axis=0), right[columns], self._start[columns])
        self._warm[...] = xp.where(xp.isfinite(right).all(), renewed, self._warm)

    def _places(self) -> Iterable[tuple[BucketMatrix, slice, slice]]:
        """Each matrix, with the positions of its P and its Q among all."""
        return zip(self._matrices, self._lefts, self._rights, strict=True)

    @property
    def _num_left(self) -> int:
        return self._rank * sum(matrix.rows for matrix in self._matrices)

    def _left(self, first: Any) -> Any:
        return first[: self._num_left].reshape(-1, self._rank)

    def _num_sent(self, length: int) -> int:
        return self._num_left + self._num_rest(length) + self._num_right

    def _num_rest(self, length: int) -> int:
        return sum(gap.stop - gap.start for gap in self._gaps(length))

    def _gaps(self, length: int) -> list[slice]:
        """The ranges before, between and after the matrices; some may be empty."""
        starts = [0, *(matrix.stop for matrix in self._matrices)]
        stops = [*(matrix.start for matrix in self._matrices), length]
        return [slice(start, stop) for start, stop in zip(starts, stops, strict=True)]


def _stacked(lengths: Iterable[int]) -> list[slice]:
    """The positions of joined pieces with these lengths."""
    return [slice(start, stop) for start, stop in pairwise(accumulate(lengths, initial=0))]
