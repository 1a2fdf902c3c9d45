"""Exchange with gossip neighbours: in each round a rank sends them arrays, receives theirs, and computes weighted sums.

Bytes sent in an exchange: those of the array, to each neighbour that receives from this rank.

Long arrays are sent in segments, which Open MPI does not announce first (`launch/environment.py`). Over TCP, the answer
to an announcement waits behind the data that already go the other way, so that one rank sends after the other.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from hpctrain.collectives.combine import BLOCK_BYTES
from hpctrain.comm.communicator import Communicator, Steps, run
from hpctrain.layout.mixing import GossipNeighbours, Mixing
from hpctrain.layout.segments import segments


class Received(NamedTuple):
    """An array received from a neighbour, 1-D, and its weight w_ij."""

    peer: int
    weight: float
    array: np.ndarray


class Neighbourhood:
    """The neighbours of a rank in each round; all ranks are in the same round when they exchange.

    Attributes:
        mixing: the neighbours of each rank, and their weights.
        rank: this rank.
        round: int64 (1,): number of completed rounds.
    """

    def __init__(self, comm: Communicator, mixing: Mixing) -> None:
        self.mixing = mixing
        self.rank = comm.rank
        self.round = np.zeros(1, np.int64)
        self._comm = comm
        self._memory = np.empty(0, np.uint8)

    @property
    def present(self) -> GossipNeighbours:
        """The neighbours of the current round."""
        return self.mixing.neighbours(int(self.round[0]), self.rank)

    def exchange(self, outgoing: np.ndarray) -> list[Received]:
        """The arrays received from the neighbours of this round, in rising order of peers; overwritten by the next
        exchange.

        `outgoing` is 1-D and contiguous, in host memory, of the same length and dtype on all ranks. Receives are
        started before sends, and no rank waits before it has started both, so no graph can cause a deadlock. All ranks.
        """
        return run(self.exchange_steps(outgoing))

    def exchange_steps(self, outgoing: np.ndarray) -> Steps[list[Received]]:
        """The steps of `exchange`. All ranks."""
        present = self.present
        received = [
            Received(peer, weight, array)
            for (peer, weight), array in zip(
                present.sources, self._incoming(len(present.sources), outgoing), strict=True
            )
        ]
        arrivals = [self._comm.irecv(segment, peer) for peer, _, array in received for segment in segments(array)]
        departures = [
            self._comm.isend(segment, peer) for segment in segments(outgoing) for peer in present.destinations
        ]
        yield from (*arrivals, *departures)
        return received

    def advance(self) -> None:
        """End the round. All ranks."""
        self.round += 1

    def _incoming(self, number: int, like: np.ndarray) -> list[np.ndarray]:
        """This number of arrays like `outgoing`, in memory that is reused."""
        if self._memory.size < number * like.nbytes:
            self._memory = np.empty(number * like.nbytes, np.uint8)
        return [self._memory[index * like.nbytes :][: like.nbytes].view(like.dtype) for index in range(number)]


def add_differences(target: np.ndarray, own: np.ndarray, received: Sequence[Received]) -> None:
    """target += sum_j w_ij (x_j - own), in the order of `received`. `target` may be `own`.

    All arrays are 1-D, with the same length and dtype. If all are equal, nothing changes, not even by rounding,
    whatever the sum of the weights.
    """
    for cut, (before, difference) in _blocks(own, 2):
        before[...] = own[cut]
        for _, weight, array in received:
            np.subtract(array[cut], before, out=difference)
            difference *= weight
            target[cut] += difference


def weigh(target: np.ndarray, own_weight: float, received: Sequence[Received]) -> None:
    """target = w_ii target + sum_j w_ij x_j, in the order of `received`; all 1-D, with the same length and dtype."""
    for cut, (part,) in _blocks(target, 1):
        target[cut] *= own_weight
        for _, weight, array in received:
            np.multiply(array[cut], weight, out=part)
            target[cut] += part


def _blocks(like: np.ndarray, num_spare: int) -> Iterator[tuple[slice, list[np.ndarray]]]:
    """The blocks of an array, each with temporary memory of its length and dtype: small enough for the cache."""
    length = BLOCK_BYTES // like.itemsize
    spare = [np.empty(min(length, like.size), like.dtype) for _ in range(num_spare)]
    for start in range(0, like.size, length):
        cut = slice(start, min(start + length, like.size))
        yield cut, [array[: cut.stop - cut.start] for array in spare]
