"""Sequences of sample numbers that are computed for the positions asked for, so that none is stored whole."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TypeAlias, overload

import numpy as np


class LazyIndices(ABC):
    """Indexed like a 1-D int64 array, by a slice, or by positions from 0."""

    @abstractmethod
    def __len__(self) -> int: ...

    @overload
    def __getitem__(self, positions: int) -> int: ...

    @overload
    def __getitem__(self, positions: slice | np.ndarray) -> np.ndarray: ...

    def __getitem__(self, positions: int | slice | np.ndarray) -> int | np.ndarray:
        if isinstance(positions, slice):
            positions = np.arange(*positions.indices(len(self)), dtype=np.int64)
        if isinstance(positions, np.ndarray):
            return self._at(positions)
        return int(self._at(np.array([range(len(self))[positions]]))[0])

    @abstractmethod
    def _at(self, positions: np.ndarray) -> np.ndarray: ...


class LazyRows(LazyIndices):
    """Strictly ascending numbers."""

    @abstractmethod
    def searchsorted(self, rows: np.ndarray, /) -> np.ndarray:
        """For each of `rows`, how many of the numbers are smaller."""


Rows: TypeAlias = np.ndarray | LazyRows
"""Strictly ascending numbers of rows or samples, stored or computed."""


@dataclass(frozen=True)
class RowRange(LazyRows):
    """`range(start, stop)`."""

    start: int
    stop: int

    def __len__(self) -> int:
        return self.stop - self.start

    def _at(self, positions: np.ndarray) -> np.ndarray:
        return positions + self.start if self.start else positions

    def searchsorted(self, rows: np.ndarray, /) -> np.ndarray:
        """See `LazyRows`."""
        return np.asarray((rows - self.start).clip(0, len(self)))


class RowsExcept(LazyRows):
    """`range(length)` without the ascending numbers `omitted`."""

    def __init__(self, length: int, omitted: np.ndarray) -> None:
        self._length, self._omitted = length, omitted
        self._kept_before = omitted - np.arange(len(omitted))

    def __len__(self) -> int:
        return self._length - len(self._omitted)

    def _at(self, positions: np.ndarray) -> np.ndarray:
        return np.asarray(positions + self._kept_before.searchsorted(positions, side="right"))

    def searchsorted(self, rows: np.ndarray, /) -> np.ndarray:
        """See `LazyRows`."""
        return np.asarray(np.minimum(rows, self._length) - self._omitted.searchsorted(rows))


@dataclass(frozen=True)
class RowsAt(LazyRows):
    """`rows[positions]`."""

    rows: Rows
    positions: Rows

    def __len__(self) -> int:
        return len(self.positions)

    def _at(self, positions: np.ndarray) -> np.ndarray:
        return self.rows[self.positions[positions]]

    def searchsorted(self, rows: np.ndarray, /) -> np.ndarray:
        """See `LazyRows`."""
        return self.positions.searchsorted(self.rows.searchsorted(rows))


@dataclass(frozen=True)
class TiledRows(LazyRows):
    """A `pattern` in each of `num_tiles` ranges of `period` rows, followed by `rest`, which counts from their end.

    Each tile rotates the pattern by a hash of its number, so that the result has no period that data could share.
    """

    pattern: Rows
    period: int
    num_tiles: int
    seed: int
    rest: Rows

    def __len__(self) -> int:
        return self.num_tiles * len(self.pattern) + len(self.rest)

    def _at(self, positions: np.ndarray) -> np.ndarray:
        count = len(self.pattern)
        tiles = positions // count
        shifts = self._shifts(tiles)
        within = self.pattern[(positions + self.pattern.searchsorted(shifts)) % count]
        rows: np.ndarray = tiles * self.period + (within - shifts) % self.period
        if (is_rest := tiles >= self.num_tiles).any():
            rows[is_rest] = self.num_tiles * self.period + self.rest[positions[is_rest] - self.num_tiles * count]
        return rows

    def searchsorted(self, rows: np.ndarray, /) -> np.ndarray:
        """See `LazyRows`."""
        tiled = np.minimum(rows, self.num_tiles * self.period)
        shifts = self._shifts(tiled // self.period)
        turns, within = np.divmod(tiled + shifts, self.period)
        before = turns * len(self.pattern) + self.pattern.searchsorted(within) - self.pattern.searchsorted(shifts)
        return np.asarray(before + self.rest.searchsorted(rows - tiled))

    def _shifts(self, tiles: np.ndarray) -> np.ndarray:
        return hashed(tiles, self.seed, self.period)


@dataclass(frozen=True)
class DealtRows(LazyRows):
    """What `rank` gets of `range(length)`, if each `ranks` consecutive numbers are one deal to all ranks.

    A hash says at which rank each deal begins. Otherwise the parts could coincide with a period of the data.
    """

    length: int
    ranks: int
    rank: int
    seed: int

    def __len__(self) -> int:
        return int(self.searchsorted(np.array([self.length]))[0])

    def _at(self, positions: np.ndarray) -> np.ndarray:
        turns = (hashed(positions, self.seed, self.ranks) + self.rank) % self.ranks
        return np.asarray(positions * self.ranks + turns)

    def searchsorted(self, rows: np.ndarray, /) -> np.ndarray:
        """See `LazyRows`."""
        limits = np.minimum(rows, self.length)
        deals = limits // self.ranks
        return np.asarray(deals + (self._at(deals) < limits))


def positions_in(rows: Rows, others: Rows) -> Rows:
    """The positions in `rows` of those that are among `others`; an array unless these are a `RowRange`."""
    if isinstance(others, RowRange):
        return RowRange(*rows.searchsorted(np.array([others.start, others.stop])).tolist())
    found = [np.empty(0, np.int64)]
    for chunk in chunks_of(others):
        positions = rows.searchsorted(chunk)
        found.append(positions[rows.searchsorted(chunk + 1) > positions])
    return np.concatenate(found)


def chunks_of(rows: Rows, length: int = 2**18) -> Iterator[np.ndarray]:
    """Consecutive pieces of at most this length."""
    return (rows[start : start + length] for start in range(0, len(rows), length))


def hashed(ids: np.ndarray, seed: int, modulus: int) -> np.ndarray:
    """SplitMix64 (Steele, Lea, Flood, OOPSLA 2014) of each id, as int64 below `modulus`; products wrap on purpose."""
    words = ids.astype(np.uint64)
    words += np.uint64((1 + seed * 0xD1342543DE82EF95) % 2**64)
    for factor, shift in _SPLITMIX:
        words *= factor
        words ^= words >> shift
    words %= np.uint64(modulus)
    return words.view(np.int64)


_SPLITMIX = [
    (np.uint64(factor), np.uint64(shift))
    for factor, shift in ((0x9E3779B97F4A7C15, 30), (0xBF58476D1CE4E5B9, 27), (0x94D049BB133111EB, 31))
]
