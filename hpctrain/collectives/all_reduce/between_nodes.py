"""All-reduce of slices between nodes: few steps for short slices, few bytes for long ones.

    a slice of       16 KiB            16 KiB for each node
    ──────────────────┼─────────────────────────┼──────────────────>
    recursive_doubling       rabenseifner               ring

Steps on N nodes: log2 N, 2 log2 N, 2 (N-1). Measured on four hosts of 2 ranks, with links of 1 Gbit/s, for arrays of 4
B, 16 KiB and 64 KiB, including shared memory: 0.44, 0.55 and 0.82 ms; with a ring 0.99, 1.12 and 1.19. From 256 KiB on
the ring is faster.
"""

from __future__ import annotations

from functools import partial

from hpctrain.collectives import circulant, direct
from hpctrain.collectives.all_reduce.rabenseifner import rabenseifner
from hpctrain.collectives.all_reduce.recursive_doubling import recursive_doubling
from hpctrain.collectives.all_reduce.ring import ring
from hpctrain.comm.communicator import Buffer, Communicator, run
from hpctrain.comm.operation import Op
from hpctrain.layout.blocks import block_start

SHORT_BYTES = 16 * 1024


def between_nodes(across: Communicator, buffer: Buffer, op: Op) -> None:
    """Combine the contiguous `buffer` of all ranks of `across`, one of each node, in place. All ranks of it."""
    if buffer.nbytes <= SHORT_BYTES:
        recursive_doubling(across, buffer, op)
    elif buffer.nbytes <= SHORT_BYTES * across.size:
        rabenseifner(across, buffer, op)
    else:
        ring(across, buffer, op)


def in_few_steps(across: Communicator, buffer: Buffer, op: Op) -> None:
    """The same for a 1-D buffer, with the bytes of a ring in 2 steps, or on many nodes in 2 ceil(log2 N)."""
    if direct.suits(across, [buffer]):
        run(direct.all_reduce_steps(across, buffer, op))
        return
    starts = partial(block_start, buffer.size, across.size)
    run(circulant.reduce_scatter_steps(across, buffer, starts, op))
    run(circulant.all_gather_steps(across, buffer, starts))
