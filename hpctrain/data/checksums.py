"""Checksums of all inputs and all targets. They are sums over samples, so ranks may divide the rows in any way.

Values count as float32, so that the format of the files does not matter. Checkpoints depend on every constant here.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from functools import cache
from math import nan
from zlib import crc32

import numpy as np

from hpctrain.data.order import Indices
from hpctrain.data.rows import Rows, hashed

_MODULUS = 2**62
_WIDEST = 2**16  # values of a sample that are converted at once
_FIRST_LOOK = 2**12  # so many words show whether they repeat

Checksums = Counter[tuple[str, str]]
"""By the samples that count, "training" or "all", and by "inputs" or "targets"."""


def checksums_at(rows: Indices, arrays: Mapping[str, np.ndarray], train_rows: Rows) -> Checksums:
    """The terms of the "inputs" and "targets" that were read at some ascending rows, at least one.

    A training sample counts with its number and not with its row, so rows that are dropped may as well be deleted.
    """
    start, stop = train_rows.searchsorted(np.array([rows[0], rows[-1] + 1]))
    nearby = train_rows[start:stop]
    is_read = np.isin(nearby, rows, assume_unique=True)
    numbers, places = start + np.flatnonzero(is_read), rows.searchsorted(nearby[is_read])
    checksums = Checksums()
    for name, values in arrays.items():
        hashes = _hashes(values)
        checksums["all", name] = _sum_with_positions(hashes, rows)
        checksums["training", name] = _sum_with_positions(hashes[places], numbers)
    return checksums


def _sum_with_positions(hashes: np.ndarray, positions: Indices) -> int:
    """It does not wrap, because the sums of several pieces are added as Python's integers."""
    terms = hashed(hashes + hashed(positions, 1, _MODULUS).view(np.uint64), 2, 2**32)
    return int(terms.sum())


@np.errstate(over="ignore", invalid="ignore")
def _hashes(samples: np.ndarray) -> np.ndarray:
    """For each of (n, ...) samples a weighted sum of the bits of its values, (n,) uint64."""
    if samples.dtype.kind == "U":
        samples = _as_numbers(samples)
    samples = samples.reshape(len(samples), -1)
    hashes = np.zeros(len(samples), np.uint64)
    for start in range(0, samples.shape[1], _WIDEST):
        # Zero and NaN have several spellings in bits.
        values = np.add(samples[:, start : start + _WIDEST], 0, dtype=np.float32, casting="unsafe")
        if samples.dtype.kind not in "bui" and np.isnan(values.min(initial=0)):
            values[np.isnan(values)] = nan
        weights = hashed(start + np.arange(values.shape[1]), 0, _MODULUS) | 1
        hashes += np.einsum("ij,j->i", values.view(np.uint32), weights.view(np.uint64))
    return hashes


def _as_numbers(words: np.ndarray) -> np.ndarray:
    """A CSV file gives all targets as words, also those that are numbers in other files."""

    def number(word: str) -> float:
        try:
            return float(word or nan)
        except ValueError:
            return crc32(word.encode(errors="replace"))

    texts = words.ravel().tolist()
    are_labels = 2 * len({*texts[:_FIRST_LOOK]}) < _FIRST_LOOK
    return np.fromiter(map(cache(number) if are_labels else number, texts), np.float64).reshape(words.shape)
