"""Reduce-scatter and all-gather on a circulant graph: the bytes of a ring in ceil(log2 p) steps, for any p.

    5 ranks, blocks counted from a rank's own     0 1 2 3 4     sends 3 4 to the rank 3 ahead, adds to 0 1
                                                  0 1 2         sends 2   to the rank 2 ahead, adds to 0
                                                  0 1           sends 1   to the rank 1 ahead, adds to 0

The all-gather makes the same steps backwards, as in Bruck's algorithm. Blocks that wrap around the end of the buffer
are two messages, so nothing is copied.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpctrain.comm.communicator import Communicator, Steps
from hpctrain.comm.operation import Combination
from hpctrain.layout.blocks import BlockStarts, cyclic_blocks
from hpctrain.layout.partners import circulant


def reduce_scatter_steps(comm: Communicator, buffer: np.ndarray, starts: BlockStarts, op: Combination) -> Steps[None]:
    """Combine block r of the 1-D `buffer` of all ranks on rank r; other blocks keep partial sums. All ranks."""
    for distance, number in circulant(comm.size):
        kept, given = (_blocks(comm, buffer, starts, ahead, number) for ahead in (0, distance))
        incoming = [np.empty_like(part) for part in kept]
        yield from _shift(comm, given, incoming, distance)
        for part, arrived in zip(kept, incoming, strict=True):
            op.combine(part, arrived)
    op.finish(buffer[starts(comm.rank) : starts(comm.rank + 1)], comm.size)


def all_gather_steps(comm: Communicator, buffer: np.ndarray, starts: BlockStarts) -> Steps[None]:
    """Fill block q of the 1-D `buffer` with that of rank q. All ranks."""
    for distance, number in reversed(circulant(comm.size)):
        known, missing = (_blocks(comm, buffer, starts, ahead, number) for ahead in (0, distance))
        yield from _shift(comm, known, missing, -distance)


def _blocks(comm: Communicator, buffer: np.ndarray, starts: BlockStarts, ahead: int, number: int) -> list[np.ndarray]:
    return [buffer[cut] for cut in cyclic_blocks(starts, comm.size, comm.rank + ahead, number)]


def _shift(
    comm: Communicator, outgoing: Sequence[np.ndarray], incoming: Sequence[np.ndarray], distance: int
) -> Steps[None]:
    arrivals = [comm.irecv(part, (comm.rank - distance) % comm.size) for part in incoming]
    departures = [comm.isend(part, (comm.rank + distance) % comm.size) for part in outgoing]
    yield from arrivals
    yield from departures
