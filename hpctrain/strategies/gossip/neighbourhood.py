"""Exchange with gossip neighbours: in each round a rank sends them arrays, receives theirs, and computes weighted sums.

Bytes sent in an exchange: those of the array, to each neighbour that receives from this rank.

Long arrays are sent in segments, which Open MPI does not announce first (`launch/environment.py`). Over TCP, the answer
to an announcement waits behind the data that already go the other way, so that one rank sends after the other.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpctrain.arrays.library import namespace_of
from hpctrain.arrays.portable import empty
from hpctrain.collectives.combine import BLOCK_BYTES
from hpctrain.comm.communicator import Steps, run
from hpctrain.layout.mixing import GossipNeighbours, Mixing
from hpctrain.layout.segments import segments
from hpctrain.parallel.data.route import Route


class Received(NamedTuple):
    """An array received from a neighbour, 1-D, and its weight w_ij."""

    peer: int
    weight: float
    array: Any


class Neighbourhood:
    """The neighbours of a rank in each round; all ranks are in the same round when they exchange.

    Attributes:
        mixing: the neighbours of each rank, and their weights.
        rank: this rank.
        route: of its buffers.
        round: int64 (1,): number of completed rounds.
    """

    def __init__(self, route: Route, mixing: Mixing) -> None:
        self.mixing = mixing
        self.rank = route.comm.rank
        self.round = np.zeros(1, np.int64)
        self.route = route
        self._memory = np.empty(0, np.uint8)

    @property
    def present(self) -> GossipNeighbours:
        """The neighbours of the current round."""
        return self.mixing.neighbours(int(self.round[0]), self.rank)

    def exchange(self, outgoing: Any) -> list[Received]:
        """The arrays received from the neighbours of this round, in rising order of peers; overwritten by the next
        exchange.

        `outgoing` is a buffer or a payload of the route, of the same length and dtype on all ranks. Receives are
        started before sends, and no rank waits before it has started both, so no graph can cause a deadlock. All ranks.
        """
        return run(self.exchange_steps(outgoing))

    def exchange_steps(self, outgoing: Any) -> Steps[list[Received]]:
        """The steps of `exchange`. All ranks."""
        present = self.present
        received = [
            Received(peer, weight, array)
            for (peer, weight), array in zip(
                present.sources, self._incoming(len(present.sources), outgoing), strict=True
            )
        ]
        route = Route(self.route.comm) if isinstance(outgoing, np.ndarray) else self.route  # such as a push-sum weight
        cut: Callable[[Any], Sequence[Any]] = segments if route.transport is None else lambda array: [array]
        sends = [(segment, peer) for segment in cut(outgoing) for peer in present.destinations]
        receives = [(segment, peer) for peer, _, array in received for segment in cut(array)]
        yield from route.exchange(sends, receives)
        return received

    def advance(self) -> None:
        """End the round. All ranks."""
        self.round += 1

    def _incoming(self, number: int, like: Any) -> list[Any]:
        """This number of arrays like `outgoing`, in memory that is reused."""
        if not isinstance(like, np.ndarray):  # its library keeps freed memory
            return [empty(like, len(like)) for _ in range(number)]
        if self._memory.size < number * like.nbytes:
            self._memory = np.empty(number * like.nbytes, np.uint8)
        return [self._memory[index * like.nbytes :][: like.nbytes].view(like.dtype) for index in range(number)]


def add_differences(target: Any, own: Any, received: Sequence[Received]) -> None:
    """target += sum_j w_ij (x_j - own), in the order of `received`. `target` may be `own`.

    All arrays are 1-D, with the same length and dtype. If all are equal, nothing changes, not even by rounding,
    whatever the sum of the weights.
    """
    xp = namespace_of(target)
    for cut, (before, difference) in _blocks(own, 2):
        before[...] = own[cut]
        for _, weight, array in received:
            xp.subtract(array[cut], before, out=difference)
            difference *= weight
            target[cut] += difference


def weigh(target: Any, own_weight: float, received: Sequence[Received]) -> None:
    """target = w_ii target + sum_j w_ij x_j, in the order of `received`; all 1-D, with the same length and dtype."""
    xp = namespace_of(target)
    for cut, (part,) in _blocks(target, 1):
        target[cut] *= own_weight
        for _, weight, array in received:
            xp.multiply(array[cut], weight, out=part)
            target[cut] += part


def _blocks(like: Any, num_spare: int) -> Iterator[tuple[slice, list[Any]]]:
    """The blocks of an array, each with temporary memory of its length and dtype: on the host they fit the cache."""
    length = BLOCK_BYTES // like.itemsize if isinstance(like, np.ndarray) else max(len(like), 1)
    spare = [empty(like, min(length, len(like))) for _ in range(num_spare)]
    for start in range(0, len(like), length):
        cut = slice(start, min(start + length, len(like)))
        yield cut, [array[: cut.stop - cut.start] for array in spare]
