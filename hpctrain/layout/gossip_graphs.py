"""Gossip graphs: the peers from which each rank receives in each round.

A graph computes the peers of one rank, so that no rank holds a table of all. They are in rising order, each once and
never the rank itself. All graphs exist for any number of ranks, including 1, except the hypercube.

Exponential graphs are those of Ying et al. 2021 ("Exponential graph is provably efficient for decentralized deep
training"): directed, with equal in-degree and out-degree. The others are undirected: a rank also sends to its sources.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import lru_cache

import numpy as np

from hpctrain.errors import MeshError, SettingsError

Sources = tuple[tuple[int, ...], ...]

Peers = Callable[[int], Iterable[int]]
"""The peers of a rank. They may contain a rank twice, numbers modulo the size, and the rank itself."""

_WORD = 2**64
_MATCHING = int.from_bytes(b"matching", "big")  # so that equal seeds give unrelated numbers for other purposes


@dataclass(frozen=True)
class Graph(ABC):
    """The peers of each of `size` ranks, round by round; rounds are counted from 0."""

    size: int

    @property
    @abstractmethod
    def period(self) -> int:
        """Number of rounds after which the graph repeats; 0: never."""

    @abstractmethod
    def sources_of(self, round: int, rank: int) -> tuple[int, ...]:
        """The peers from which a rank receives."""

    def destinations_of(self, round: int, rank: int) -> tuple[int, ...]:
        """The peers to which it sends."""
        return self.sources_of(round, rank)

    def degree(self, round: int, rank: int) -> int:
        """Number of its sources."""
        return len(self.sources_of(round, rank))

    def sources(self, round: int) -> Sources:
        """The sources of all ranks."""
        return tuple(self.sources_of(round, rank) for rank in range(self.size))


@dataclass(frozen=True)
class PeriodicGraph(Graph):
    """Repeats `rounds` in order, each with sources and destinations; a single round gives a static graph."""

    rounds: tuple[tuple[Peers, Peers], ...]

    @property
    def period(self) -> int:
        """Number of rounds after which the graph repeats."""
        return len(self.rounds)

    def sources_of(self, round: int, rank: int) -> tuple[int, ...]:
        """The peers from which a rank receives."""
        return self._distinct(self.rounds[round % self.period][0](rank), rank)

    def destinations_of(self, round: int, rank: int) -> tuple[int, ...]:
        """The peers to which it sends."""
        return self._distinct(self.rounds[round % self.period][1](rank), rank)

    def degree(self, round: int, rank: int) -> int:
        """Number of its sources; all others need not be listed for that."""
        has_all = self.rounds[round % self.period][0](rank) == range(self.size)
        return self.size - 1 if has_all else super().degree(round, rank)

    def _distinct(self, peers: Iterable[int], rank: int) -> tuple[int, ...]:
        return tuple(sorted({peer % self.size for peer in peers} - {rank}))


@dataclass(frozen=True)
class RandomMatching(Graph):
    """Pairs all ranks at random in each round. Every pairing is equally likely; with an odd number, one rank rests.

    The pairs depend only on seed and round, both modulo 2**64: neighbours in the sorting order of Philox's raw output,
    so every rank computes the same pairs with any version of NumPy.
    """

    seed: int

    @property
    def period(self) -> int:
        """0: it never repeats."""
        return 0

    def sources_of(self, round: int, rank: int) -> tuple[int, ...]:
        """The peer of a rank; none for a rank that rests."""
        order = _order(self.size, self.seed, round)
        place = int((order == rank).argmax()) ^ 1
        return tuple(order[place : place + 1].tolist())


@lru_cache(maxsize=1)
def _order(size: int, seed: int, round: int) -> np.ndarray:
    key = np.array([seed % _WORD, round % _WORD], dtype=np.uint64)
    counter = np.array([0, 0, 0, _MATCHING], dtype=np.uint64)
    return np.argsort(np.random.Philox(key=key, counter=counter).random_raw(size), kind="stable")


def graph_of(topology: str, size: int, seed: int = 0) -> Graph:
    """The graph selected by `parallel.topology`, over `size` >= 1 ranks; `seed` is for random_matching.

    Raises SettingsError for an unknown name, MeshError for a hypercube if the number of ranks is not a power of two.
    """
    if topology == "random_matching":
        return RandomMatching(size, seed)
    if topology not in PERIODIC:
        raise SettingsError(f'unknown topology "{topology}"; available: {", ".join([*PERIODIC, "random_matching"])}')
    return PERIODIC[topology](size)


def ring(size: int) -> PeriodicGraph:
    """The ranks before and after; degree 2."""
    return _static(size, lambda rank: [rank - 1, rank + 1])


def torus(size: int) -> PeriodicGraph:
    """Peers to the left and right, above and below on a periodic grid of shape `torus_shape`; degree 4.

    A prime number of ranks gives a single row, which is a ring. With two rows the peers above and below are the same
    rank, which counts once.
    """
    rows, columns = torus_shape(size)

    def peers(rank: int) -> list[int]:
        row, column = divmod(rank, columns)
        across = [row * columns + (column + side) % columns for side in (-1, 1)]
        along = [(row + side) % rows * columns + column for side in (-1, 1)]
        return across + along

    return _static(size, peers)


def torus_shape(size: int) -> tuple[int, int]:
    """(rows, columns): the most square grid of `size` places, with at least as many columns as rows."""
    rows = next(rows for rows in range(math.isqrt(size), 0, -1) if size % rows == 0)
    return rows, size // rows


def hypercube(size: int) -> PeriodicGraph:
    """Ranks whose numbers differ in one bit; degree log2(size).

    Raises MeshError unless `size` is a power of two.
    """
    if size & (size - 1):
        below = 1 << (size.bit_length() - 1)
        raise MeshError(
            f"a hypercube needs 2^k ranks, but there are {size}: use {below} or {2 * below} ranks, or "
            "parallel.topology=exponential, which supports any number"
        )
    return _static(size, lambda rank: [rank ^ distance for distance in _distances(size)])


def exponential(size: int) -> PeriodicGraph:
    """The ranks at distance 1, 2, 4, ... after this one, all in each round; degree ceil(log2(size))."""
    return PeriodicGraph(size, (_directed(*_distances(size)),))


def one_peer_exponential(size: int) -> PeriodicGraph:
    """The same ranks as in `exponential`, one in each round, in turn; degree 1, period ceil(log2(size)).

    With 2^k ranks, each has the exact mean of all after k rounds.
    """
    # A single rank would be its own source, which is removed, but it still has one round.
    distances = _distances(size) or [0]
    return PeriodicGraph(size, tuple(map(_directed, distances)))


def _directed(*distances: int) -> tuple[Peers, Peers]:
    return lambda rank: [rank + far for far in distances], lambda rank: [rank - far for far in distances]


def star(size: int) -> PeriodicGraph:
    """Rank 0 is connected to every other rank; degree size - 1 in the centre, else 1."""
    return _static(size, lambda rank: [0] if rank else range(size))


def full(size: int) -> PeriodicGraph:
    """All ranks; degree size - 1."""
    return _static(size, lambda rank: range(size))


PERIODIC: dict[str, Callable[[int], PeriodicGraph]] = {
    "ring": ring,
    "torus": torus,
    "hypercube": hypercube,
    "exponential": exponential,
    "one_peer_exponential": one_peer_exponential,
    "star": star,
    "full": full,
}


def _distances(size: int) -> list[int]:
    """1, 2, 4, ..., all below `size`."""
    return [1 << bit for bit in range((size - 1).bit_length())]


def _static(size: int, peers: Peers) -> PeriodicGraph:
    return PeriodicGraph(size, ((peers, peers),))
