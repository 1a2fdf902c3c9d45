"""Algorithm selection for collectives that run as steps: a ring for long blocks, `circulant` for short ones.

Both send the same bytes, and complete each block on one rank, so all ranks get the same bits. Buffers are 1-D and
contiguous. All ranks call each function, with the same lengths.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import accumulate, pairwise

import numpy as np

from hpctrain.collectives import all_gather as ring_gather
from hpctrain.collectives import circulant
from hpctrain.collectives import reduce_scatter as ring_scatter
from hpctrain.comm.communicator import Communicator, Steps
from hpctrain.comm.operation import Combination
from hpctrain.layout.blocks import BlockStarts, block_start
from hpctrain.layout.partners import prefers_ring
from hpctrain.layout.segments import segments


def all_reduce_steps(comm: Communicator, buffer: np.ndarray, op: Combination) -> Steps[None]:
    """Combine the `buffer` of all ranks, here of any shape, in place."""
    flat, starts = buffer.reshape(-1), partial(block_start, buffer.size, comm.size)
    yield from reduce_scatter_steps(comm, flat, starts, op)
    yield from all_gather_steps(comm, flat, starts)


def reduce_scatter_steps(comm: Communicator, buffer: np.ndarray, starts: BlockStarts, op: Combination) -> Steps[None]:
    """Combine block r of the 1-D `buffer` of all ranks on rank r; other blocks keep partial sums."""
    if prefers_ring(comm.size, buffer.nbytes):
        return ring_scatter.reduce_scatter_steps(comm, _segments(buffer, starts, comm.size), op)
    return circulant.reduce_scatter_steps(comm, buffer, starts, op)


def all_gather_steps(comm: Communicator, buffer: np.ndarray, starts: BlockStarts) -> Steps[None]:
    """Fill block q of the 1-D `buffer` with that of rank q."""
    if prefers_ring(comm.size, buffer.nbytes):
        return ring_gather.all_gather_steps(comm, _segments(buffer, starts, comm.size))
    return circulant.all_gather_steps(comm, buffer, starts)


def all_gather_parts_steps(comm: Communicator, parts: Sequence[np.ndarray]) -> Steps[None]:
    """`all_gather_steps` for blocks that are separate 1-D arrays."""
    own, edges = parts[comm.rank], [*accumulate(map(len, parts), initial=0)]
    if prefers_ring(comm.size, edges[-1] * own.itemsize):
        yield from ring_gather.all_gather_steps(comm, [segments(part) for part in parts])
        return
    buffer = np.empty(edges[-1], own.dtype)
    buffer[edges[comm.rank] : edges[comm.rank + 1]] = own
    yield from circulant.all_gather_steps(comm, buffer, edges.__getitem__)
    for part, (start, stop) in zip(parts, pairwise(edges), strict=True):
        if part is not own:
            part[...] = buffer[start:stop]


def _segments(buffer: np.ndarray, starts: BlockStarts, size: int) -> list[list[np.ndarray]]:
    return [segments(buffer[start:stop]) for start, stop in pairwise(map(starts, range(size + 1)))]
