"""Trains on the chunks in *rounds*, each as many as the buffer holds, and shuffles all samples of a round.

A model forgets the classes that it does not see, and favours those that it sees more often. So what counts for sorted
data is that the chunks in use are spread evenly over the file, and that all give samples at the same rate.

The chunks of a round are shuffled and put in a row. Each slot of the global batch has one stretch of that row, and
takes its samples in a random order. So a rank needs only its part of the round, and no step depends on the ranks.

    chunks     | 6    | 1    | 4    | 3    | 2    | 7    | 0    | 5    |
    rounds     | 0                         | 1                         |
    slots      | 0      | 1       | 2      | 0      | 1       | 2      |

Stored runs depend on every constant here.
"""

from __future__ import annotations

from collections.abc import Sequence
from zlib import crc32

import numpy as np

from hpctrain.data.order import Indices, Purpose, keyed_order, permuted_each
from hpctrain.data.rows import hashed

_NUM_KEYS = 6  # of a permutation
_FEWEST_ORDERS, _MOST_ALIKE = 32, 8


def rounds_of_chunks(num_chunks: int, num_rounds: int, keys: Sequence[int]) -> Indices:
    """The round of each chunk. Each `num_rounds` neighbours are dealt to all rounds, in a random order.

    Several deals in a row have the same order, so that a class that lies across two of them is in every round too. Not
    all of them: the rounds would then coincide with a period of the file, such as two classes that take turns.
    """
    deals, turns = np.divmod(np.arange(num_chunks), num_rounds)
    num_alike = min(max(num_chunks // num_rounds // _FEWEST_ORDERS, 1), _MOST_ALIKE)
    return permuted_each(turns, np.full(num_chunks, num_rounds), deals // num_alike, keys)


class Rounds:
    """The rounds of one epoch, with the methods of `Lanes`. The k-th chunks of all rounds make up lane k."""

    def __init__(self, bounds: Indices, batch_size: int, num_rounds: int, seed: int, epoch: int) -> None:
        self.bounds, num_chunks = bounds, len(bounds) - 1
        self._batch_size = min(batch_size, int(bounds[-1]))
        self.checksum = crc32(np.concatenate([bounds, [self._batch_size, num_rounds]]).astype("<i8").data)
        keys = hashed(np.arange(2 * _NUM_KEYS) + 2 * _NUM_KEYS * epoch, ~seed, 2**63).tolist()
        self._keys, rounds = keys[:_NUM_KEYS], rounds_of_chunks(num_chunks, num_rounds, keys[_NUM_KEYS:])
        self.chunks = np.lexsort((keyed_order(num_chunks, Purpose.CHUNKS, seed, epoch)[:], rounds))
        self._starts = np.concatenate([[0], np.diff(bounds)[self.chunks].cumsum()])
        self._first_chunks = rounds[self.chunks].searchsorted(np.arange(num_rounds + 1))
        self._edges = self._starts[self._first_chunks]

    def __len__(self) -> int:
        return int(np.diff(self._first_chunks).max())

    def most_for(self, num_slots: int) -> int:
        """An upper bound of the number of chunks that so many neighbouring slots need in a round."""
        num_samples = num_slots * (np.diff(self._edges).max() // self._batch_size + 2)
        ends = self._starts.searchsorted(self._starts + num_samples)
        return min(int((ends - np.arange(len(ends))).max()) + 1, len(self))

    def at(self, positions: Indices) -> tuple[Indices, Indices]:
        """The lane of each position, and its place in the row of shuffled chunks."""
        rounds = self._edges.searchsorted(positions, side="right") - 1
        steps, offsets = np.divmod(positions, self._batch_size)
        slots = offsets * self._batch_size // self._size_of(steps)

        def taken_by_slots_below(limits: Indices, stops: Indices) -> Indices:
            return np.asarray(self._count(stops, limits) - self._count(self._edges[rounds], limits))

        ends = self._edges[rounds + 1]
        first = taken_by_slots_below(slots, ends)
        lengths = taken_by_slots_below(slots + 1, ends) - first
        turns = taken_by_slots_below(slots + 1, positions) - taken_by_slots_below(slots, positions)
        places = (
            self._edges[rounds] + first + permuted_each(turns, lengths, rounds * self._batch_size + slots, self._keys)
        )
        return self._starts.searchsorted(places, side="right") - 1 - self._first_chunks[rounds], places

    def _size_of(self, steps: Indices) -> Indices:
        """A short last batch is spread over the slots, so that ranks find most of its samples in their own chunks."""
        num_left = self.bounds[-1] - steps * self._batch_size
        return np.asarray(np.minimum(num_left, self._batch_size))

    def _count(self, stops: Indices, limits: Indices) -> Indices:
        """How many positions before `stops` have a slot below `limits`."""
        steps, offsets = np.divmod(stops, self._batch_size)
        return np.asarray(steps * limits + np.minimum(offsets, -(-limits * self._size_of(steps) // self._batch_size)))
