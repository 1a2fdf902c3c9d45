"""Direct algorithms for short arrays: each rank exchanges with all others at once.

    all-to-all   every rank starts all its sends and receives, and then waits        1 step
    all-gather   an all-to-all in which a rank has the same block for all            1 step
    all-reduce   rank q gets block q of all ranks, sums them, and sends the sum      2 steps

Messages and bytes are as many as in a ring, which needs p-1 steps for an all-gather and 2 (p-1) for an all-reduce. This
matters in the background, where a step lasts until the next poll. Long arrays and many ranks are left to `by_size`:
their messages would queue at the receiver's link, and each pair of ranks needs a connection.

Thakur, Rabenseifner and Gropp, "Optimization of collective communication operations in MPICH", IJHPCA 19 (2005),
section 4.3 (medium messages).
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpctrain.collectives.combine import combine
from hpctrain.comm.communicator import Communicator, Steps
from hpctrain.comm.operation import Op
from hpctrain.layout.blocks import blocks
from hpctrain.layout.partners import passing
from hpctrain.layout.segments import SEGMENT_BYTES

MOST_RANKS = 32


def suits(comm: Communicator, parts: Sequence[np.ndarray]) -> bool:
    """Whether these arrays together are short enough, and the ranks few enough."""
    return comm.size <= MOST_RANKS and sum(part.nbytes for part in parts) <= SEGMENT_BYTES


def all_to_all_steps(comm: Communicator, outgoing: Sequence[np.ndarray], incoming: Sequence[np.ndarray]) -> Steps[None]:
    """The steps of `collectives.all_to_all.all_to_all`, with the same arrays. All ranks; others may use that one."""
    others = passing(comm.rank, comm.size)[1:]  # from the rank behind this one to the rank ahead
    arrivals = [comm.irecv(incoming[source], source) for source in others]
    departures = [comm.isend(outgoing[dest], dest) for dest in reversed(others)]
    incoming[comm.rank][...] = outgoing[comm.rank]
    yield from arrivals
    yield from departures


def all_gather_steps(comm: Communicator, parts: Sequence[np.ndarray]) -> Steps[None]:
    """The steps of `collectives.all_gather.all_gather`, with the same arrays. All ranks."""
    return all_to_all_steps(comm, [parts[comm.rank]] * comm.size, parts)


def all_reduce_steps(comm: Communicator, array: np.ndarray, op: Op) -> Steps[None]:
    """The steps that combine a contiguous 1-D array of all ranks in place, in rank order. All ranks."""
    parts = [array[cut] for cut in blocks(array.size, comm.size)]
    own = parts[comm.rank]
    incoming = [np.empty_like(own) for _ in parts]
    yield from all_to_all_steps(comm, parts, incoming)
    combine(incoming, own, op, comm.size)
    yield from all_gather_steps(comm, parts)
