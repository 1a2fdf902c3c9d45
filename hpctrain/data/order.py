"""The order of samples: a permutation that depends on seed and epoch, not on the number of ranks.

Up to `MOST_SORTED` samples it is the sorting order of the raw output of Philox, a counter-based generator (Salmon et
al., "Parallel random numbers: as easy as 1, 2, 3", SC 2011). For more it is a bijection with keys from that output,
which a rank evaluates for the positions that it needs. NumPy guarantees that the raw output never changes, but not
`Generator.permutation`: so a run can be continued, or its order recomputed, with any version.

Stored runs depend on every constant here.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import IntEnum
from math import isqrt
from typing import Literal

import numpy as np

from hpctrain.data.rows import LazyIndices, RowRange, Rows, RowsExcept, TiledRows, chunks_of, hashed

MOST_SORTED = 2**20
"""Sorting so many samples takes about 30 MB, and makes all orders equally likely."""
_WORD = 2**64
_ROUNDS = 6
_MOST_IN_PATTERN = 2**16
_IDS_IN_CACHE = 2**14  # of the processor

SampleOrder = Literal["auto", "sorted", "chunks"]
"""The setting `data.order`. "chunks" is "auto" for all but the order of an epoch; see `hpctrain.data.rounds`."""

Indices = np.ndarray
"""Numbers of samples, rows or columns, from 0: (n,) int64."""

DrawBatch = Callable[[int, int], tuple[Indices, int]]
"""From the epoch and the index of a global batch to any number of ascending ids, and the key of its random numbers.

They take the place of the epoch and of a piece of an order.
"""


class Purpose(IntEnum):
    """The purpose of a permutation: equal seeds give unrelated orders for different purposes."""

    EPOCH = 0
    SPLIT = 1
    PARTITION = 2
    CHUNKS = 3


class FeistelPermutation(LazyIndices):
    """A permutation of `range(length)`, with one round of a Feistel network for each key.

    The network permutes the smallest square that holds these numbers, and is repeated for results outside of them
    (cycle walking).
    """

    def __init__(self, length: int, keys: list[int]) -> None:
        self._length, self._keys, self._side = length, keys, isqrt(max(length - 1, 0)) + 1

    def __len__(self) -> int:
        return self._length

    def _at(self, positions: Indices) -> Indices:
        return self._walk(self._permuted, positions)

    def positions_of(self, ids: Indices) -> Indices:
        """The inverse permutation."""
        return self._walk(self._inverted, ids)

    def _walk(self, network: Callable[[np.ndarray], np.ndarray], start: Indices) -> Indices:
        numbers = network(start.astype(np.uint64))  # the square may exceed int64
        while (is_outside := numbers >= np.uint64(self._length)).any():
            numbers[is_outside] = network(numbers[is_outside])
        return numbers.view(np.int64)

    def _inverted(self, numbers: np.ndarray) -> np.ndarray:
        side = np.uint64(self._side)
        left, right = np.divmod(numbers, side)
        for key in reversed(self._keys):
            left, right = (right + side - hashed(left, key, self._side).view(np.uint64)) % side, left
        return np.asarray(left * side + right)

    def _permuted(self, numbers: np.ndarray) -> np.ndarray:
        side = np.uint64(self._side)
        left, right = np.divmod(numbers, side)
        for key in self._keys:
            left, right = right, (left + hashed(right, key, self._side).view(np.uint64)) % side
        return np.asarray(left * side + right)


def permuted_each(offsets: Indices, lengths: Indices, groups: Indices, keys: Sequence[int]) -> Indices:
    """As `FeistelPermutation`, with another permutation and length for each group. It overwrites `offsets`."""
    sides = np.ceil(np.sqrt(lengths)).astype(np.int64)
    pending = np.arange(len(offsets))
    while len(pending):
        side, salt = sides[pending], groups[pending] << 32
        left, right = np.divmod(offsets[pending], side)
        for key in keys:
            left, right = right, (left + hashed(right + salt, key, 2**62)) % side
        offsets[pending] = left * side + right
        pending = pending[offsets[pending] >= lengths[pending]]
    return offsets


def is_sorted(length: int, order: SampleOrder) -> bool:
    """Whether orders of so many samples are found by sorting all of them."""
    return order == "sorted" or length <= MOST_SORTED


def keyed_order(
    length: int, purpose: Purpose, seed: int, index: int = 0, order: SampleOrder = "auto"
) -> Indices | LazyIndices:
    """A permutation of `range(length)` that depends only on the arguments; `seed` and `index` count modulo 2**64."""
    key = np.array([seed % _WORD, index % _WORD], dtype=np.uint64)
    generator = np.random.Philox(key=key, counter=np.array([0, 0, 0, purpose], dtype=np.uint64))
    if not is_sorted(length, order):
        return FeistelPermutation(length, generator.random_raw(_ROUNDS).tolist())
    return _sorting_order(generator.random_raw(length))


def _sorting_order(keys: np.ndarray) -> Indices:
    """A stable `argsort` of uint64. Sorting the keys with their positions in the low bits is several times as fast."""
    low_bits = np.uint64(2 ** len(keys).bit_length() - 1)
    packed = keys & ~low_bits
    packed |= np.arange(len(keys), dtype=np.uint64)
    packed.sort()
    has_ties = (packed[1:] ^ packed[:-1] <= low_bits).any()
    packed &= low_bits
    order: np.ndarray = packed.view(np.int64)
    return order[keys[order].argsort(kind="stable")] if has_ties else order


def held_in_order(order: Indices | LazyIndices, held: Indices) -> tuple[Indices, Indices]:
    """Some ascending ids as they come in an epoch's order, and their positions in it."""
    if isinstance(order, np.ndarray):
        is_held = np.zeros(len(order), bool)
        is_held[held] = True
        positions = np.flatnonzero(is_held[order])
        return order[positions], positions
    if not isinstance(order, FeistelPermutation) or not len(held):
        return held, held
    positions = np.concatenate([order.positions_of(ids) for ids in chunks_of(held, _IDS_IN_CACHE)])
    ids = held[positions.argsort()]
    positions.sort()
    return ids, positions


def epoch_order(length: int, seed: int, epoch: int, order: SampleOrder = "auto") -> Indices | LazyIndices:
    """The order of `length` samples in one epoch: the same on every rank, for any number of ranks."""
    return keyed_order(length, Purpose.EPOCH, seed, epoch, order)


def hold_out(length: int, fraction: float, seed: int, order: SampleOrder = "auto") -> tuple[Rows, Rows]:
    """Divide `range(length)` into training and test positions. The result depends only on the arguments.

    Both ascend, so that evaluations and epochs without shuffling read files from front to back.
    """
    return _divide(length, num_held_out(length, fraction), seed, order)


def num_held_out(length: int, fraction: float) -> int:
    """`fraction` of the samples, rounded: at least one if the fraction is not 0, but never all."""
    return min(max(round(length * fraction), int(fraction > 0)), max(length - 1, 0))


def _divide(length: int, num_drawn: int, seed: int, order: SampleOrder) -> tuple[Rows, Rows]:
    """The positions that are left, and those that are drawn: the first of a permutation, of all or of one tile."""
    if is_sorted(length, order):
        permutation = keyed_order(length, Purpose.SPLIT, seed, order=order)
        return np.sort(permutation[num_drawn:]), np.sort(permutation[:num_drawn])
    if not num_drawn:
        return RowRange(0, length), RowRange(0, 0)
    if 2 * num_drawn > length:  # the smaller part is stored
        return _divide(length, length - num_drawn, seed, order)[::-1]
    num_tiles = -(-num_drawn // _MOST_IN_PATTERN)
    count = num_drawn // num_tiles
    period = count + (length - num_drawn) // num_tiles
    pattern = np.sort(keyed_order(period, Purpose.SPLIT, seed)[:count])
    if num_tiles == 1:
        return RowsExcept(length, pattern), pattern
    num_tiles -= 1  # the last one takes the remainders
    left, drawn = _divide(length - num_tiles * period, num_drawn - num_tiles * count, seed, order)
    tiles = period, num_tiles, seed
    return TiledRows(RowsExcept(period, pattern), *tiles, left), TiledRows(pattern, *tiles, drawn)


def num_batches(length: int, batch_size: int, drop_last: bool = False) -> int:
    """Global batches in one pass; without `drop_last`, the last may be smaller."""
    return length // batch_size if drop_last else -(-length // batch_size)


def batch_of(length: int, batch_size: int, index: int) -> range:
    """The positions of global batch `index` in an order."""
    return range(length)[index * batch_size : (index + 1) * batch_size]


def ids_at(order: Indices | LazyIndices, positions: range) -> Indices:
    """The ids at these positions of an order."""
    return order[positions.start : positions.stop : positions.step]
