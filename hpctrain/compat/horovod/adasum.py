"""Adasum: a sum of gradients in which the direction that they have in common counts only once.

    adasum(a, b) = (1 - a.b / (2 a.a)) a + (1 - a.b / (2 b.b)) b

Orthogonal gradients are added, parallel ones averaged. Ranks combine in pairs, then pairs of pairs and so on, up a tree
to rank 0, which broadcasts. If the number of ranks is not a power of two, those without a partner wait for the next
level; the halves above become the fractions of ranks that a and b represent, so that all ranks have equal weight.
Steps: 2 ceil(log2 p).

Maleki et al., "Scaling distributed training with adaptive summation", arXiv:2006.02924 (2020), for powers of two.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from hpctrain.collectives.broadcast import broadcast_steps
from hpctrain.comm.communicator import Communicator, Steps


def adasum_steps(comm: Communicator, array: np.ndarray) -> Steps[None]:
    """Replace the array by the Adasum of all ranks' arrays.

    All ranks, with 1-D arrays of floats of one length and dtype.
    """
    for partner, share in partners(comm.rank, comm.size):
        if partner < comm.rank:
            yield comm.isend(array, partner)
        else:
            other = np.empty_like(array)
            yield comm.irecv(other, partner)
            array[...] = adasum(array, other, share)
    yield from broadcast_steps(comm, array, 0)


def partners(rank: int, size: int) -> Iterator[tuple[int, float]]:
    """The ranks that this one receives from, each with the `share` for `adasum`; then the lower one it sends to."""
    distance = 1
    while distance < size and rank % distance == 0:
        if rank % (2 * distance):
            yield rank - distance, 0.0
        elif rank + distance < size:
            yield rank + distance, distance / (distance + min(distance, size - rank - distance))
        distance *= 2


def adasum(first: np.ndarray, second: np.ndarray, share: float = 0.5) -> np.ndarray:
    """The Adasum of two 1-D arrays, where `first` represents this fraction of the ranks.

    Both are normalised before they are multiplied, because squares of small numbers would be 0.
    """
    largest = [float(np.max(np.abs(array), initial=0)) for array in (first, second)]
    weights = 1.0, 1.0
    if all(largest):  # zeros have nothing in common with others
        a, b = (array.astype(np.float64) / scale for array, scale in zip((first, second), largest, strict=True))
        common, ratio = float(a @ b), largest[1] / largest[0]
        weights = 1 - share * common * ratio / float(a @ a), 1 - (1 - share) * common / ratio / float(b @ b)
    combined: np.ndarray = weights[0] * first + weights[1] * second
    return combined.astype(first.dtype, copy=False)
