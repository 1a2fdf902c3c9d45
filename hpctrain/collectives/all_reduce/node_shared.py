"""All-reduce through the shared memory of a node: nothing is sent.

    rank 0   [ a0 | b0 ]  ──copy b0──>  [    | b0 ]      rank 0 adds a0 a1
    rank 1   [ a1 | b1 ]  ──copy a1──>  [ a1 |    ]      rank 1 adds b0 b1     ──>  [ a | b ]  ──copy──> every rank

Long buffers are processed in pieces that fit into caches. The result of a piece is copied out after the barrier of the
next one, so there is one barrier per piece. For short buffers (`prepared_node_shared`) every rank sums everything
itself, in the same order; if ranks share cores, the first rank does so for all. On several nodes the first ranks of all
nodes then combine these sums, in the messages by which nodes compare their calls.

The time goes into moving cache lines between cores, so it depends on how far apart they are. Two ranks hand their sums
back in the lines that they have just read: see `StagingBuffers`.

Barriers: 1 per piece, and 1; for short buffers 1. Bytes sent: 0. Bytes copied per rank: at most 2 n.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from hpctrain.collectives.agreement import SHORT_BYTES as MATCHED_BYTES
from hpctrain.collectives.agreement import all_reduce_fingerprint
from hpctrain.collectives.combine import accumulator, divisor_of
from hpctrain.collectives.node_barrier import SLOT_BYTES
from hpctrain.collectives.nodes import Nodes
from hpctrain.collectives.scratch import PIECE_BYTES, TURNS, StagingBuffers
from hpctrain.comm.communicator import Buffer, PreparedAllReduce
from hpctrain.comm.operation import Op

SHORT_BYTES = 256 * 1024
"""Up to this total size over all ranks, a second barrier takes longer than summing everything on each rank."""

LED_BYTES = 1024 * 1024
"""Like SHORT_BYTES if ranks share cores, and one sums for all: there a barrier needs a time slice of every rank."""

CROSSING_BYTES = 16 * 1024
"""Like SHORT_BYTES for the array of one rank, if it is read from another NUMA domain."""


def short_between_nodes(nodes: Nodes) -> int:
    """Like SHORT_BYTES for the array of one rank on several nodes, of which the first rank of each sums for all."""
    return min(MATCHED_BYTES, LED_BYTES * nodes.topology.num_nodes // nodes.comm.size)


def is_short(nodes: Nodes, num_bytes: int) -> bool:
    """Whether a rank should sum complete buffers of this size, instead of its part of them."""
    if nodes.topology.num_nodes > 1:
        return num_bytes <= short_between_nodes(nodes)
    several_domains = len(nodes.slice_owner.domains) > 1
    most = LED_BYTES if nodes.crowded else SHORT_BYTES
    return num_bytes * nodes.node.size <= most and not (several_domains and num_bytes > CROSSING_BYTES)


def node_shared(nodes: Nodes, buffer: Buffer, op: Op) -> None:
    """Combine the contiguous `buffer` of all ranks, which must be on one node, in place. All ranks.

    Raises CommunicationError where their buffers differ in size or type, or their operations.
    """
    prepared = prepared_node_shared(nodes, buffer.nbytes, buffer.dtype, op)
    (prepared or prepared_in_pieces(nodes, buffer.nbytes, buffer.dtype, op)).reduce(buffer)


def prepared_in_pieces(nodes: Nodes, num_bytes: int, dtype: np.dtype[Any], op: Op) -> PreparedAllReduce:
    """`node_shared` for long buffers of this type and size. All ranks."""
    scratch, barrier = nodes.scratch, nodes.barrier
    add_up = adder(nodes, num_bytes, dtype, op)
    length = PIECE_BYTES // dtype.itemsize

    @np.errstate(over="ignore", invalid="ignore")  # as with MPI, gradients that have overflowed raise no warning
    def reduce(buffer: Buffer) -> None:
        flat = buffer if buffer.ndim == 1 else buffer.reshape(-1)
        before = flat
        handed_back: list[tuple[slice, np.ndarray]] = []
        for start in range(0, flat.size, length):
            piece = flat[start : start + length]
            stage = scratch.next_stage(piece)
            add_up(piece, stage, stage.handed_back)
            for cut, shared in handed_back:
                before[cut] = shared
            before, handed_back = piece, stage.copied
        barrier()
        for cut, shared in handed_back:
            before[cut] = shared

    return PreparedAllReduce(reduce)


def prepared_node_shared(
    nodes: Nodes, num_bytes: int, dtype: np.dtype[Any], op: Op, place: int = 0
) -> PreparedAllReduce | None:
    """`node_shared` for short buffers of this type and size, also on several nodes; None for long ones. All ranks.

    `place` must be the same on all ranks of a node.
    """
    if not is_short(nodes, num_bytes):
        return None
    call = all_reduce_fingerprint(num_bytes, dtype, op)
    fingerprint = call ^ place
    if nodes.sums_in_barrier and num_bytes <= SLOT_BYTES:
        return PreparedAllReduce(nodes.node_barrier.with_sum(fingerprint, num_bytes // dtype.itemsize, dtype, op))
    scratch, barrier, rank, size = nodes.scratch, nodes.node_barrier, nodes.node.rank, nodes.node.size
    stages = [scratch.stage(turn, dtype, num_bytes // dtype.itemsize) for turn in range(TURNS)]
    own, results = [stage.inputs[rank] for stage in stages], [stage.result for stage in stages]
    accumulate = [accumulator(stage.inputs, dtype, (), op, size) for stage in stages]
    add_up_all = [partial(accumulator(stage.inputs, dtype, (), op.pairwise, size), stage.result) for stage in stages]

    def everywhere(buffer: Buffer) -> None:
        flat, turn = buffer if buffer.ndim == 1 else buffer.reshape(-1), scratch.next_turn()
        own[turn][...] = flat
        barrier.wait(fingerprint)
        accumulate[turn](flat)

    def led(buffer: Buffer) -> None:
        flat, turn = buffer.reshape(-1), scratch.next_turn()
        own[turn][...] = flat
        nodes.lead(call, place, add_up_all[turn], results[turn], op)
        flat[...] = results[turn]

    return PreparedAllReduce(led if nodes.crowded or nodes.topology.num_nodes > 1 else everywhere)


def adder(
    nodes: Nodes, num_bytes: int, dtype: np.dtype[Any], op: Op
) -> Callable[[np.ndarray, StagingBuffers, np.ndarray], None]:
    """A function that adds up a piece of the private buffers of the ranks of a node, which have `num_bytes` in all.

    It takes the 1-D piece, its stage, and a shared target. This rank's `node_slice` of the total is then in its piece,
    and is the content of the target. A barrier must come before another rank reads that.
    """
    call, barrier, size = all_reduce_fingerprint(num_bytes, dtype, op), nodes.barrier, nodes.node.size
    combine, divisor = op.ufunc, divisor_of(op, size, dtype)

    def add_up(piece: np.ndarray, stage: StagingBuffers, target: np.ndarray) -> None:
        for cut, shared in stage.filled:
            shared[...] = piece[cut]
        barrier(call)
        sources = [*stage.before, piece[stage.domain_slice], *stage.after]
        if stage.sums:
            accumulator(sources, dtype, (), op.pairwise, size)(stage.own_sum)
            barrier()
            sources = stage.sums

        mine = piece[stage.node_slice]
        total = mine if stage.spare is None else stage.spare
        so_far = sources[0]
        for source in sources[1:]:
            so_far = combine(so_far, source, out=total)
        if divisor is not None:
            np.divide(total, divisor, total)
        if total is not mine:
            mine[...] = total
        target[...] = total

    return add_up
