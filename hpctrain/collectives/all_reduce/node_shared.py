"""All-reduce through the shared memory of a node: nothing is sent.

    rank 0   [ a0 | b0 ]  ──copy b0──>  [    | b0 ]      rank 0 adds a0 a1
    rank 1   [ a1 | b1 ]  ──copy a1──>  [ a1 |    ]      rank 1 adds b0 b1     ──>  [ a | b ]  ──copy──> every rank

Long buffers are processed in pieces that fit into caches. The result of a piece is copied out after the barrier of the
next one, so there is one barrier per piece. For short buffers (`prepared_node_shared`) every rank sums everything
itself, in the same order; if ranks share cores, the first rank does so for all. On several nodes the first ranks of all
nodes then combine these sums, in the messages by which nodes compare their calls.

Barriers: 1 per piece, and 1; for short buffers 1. Bytes sent: 0. Bytes copied per rank: at most 2 n.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np

from hpctrain.collectives.agreement import SHORT_BYTES as MATCHED_BYTES
from hpctrain.collectives.agreement import all_reduce_fingerprint
from hpctrain.collectives.combine import accumulator, pieces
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
    flat = buffer.reshape(-1)
    if (short := prepared_node_shared(nodes, flat.nbytes, flat.dtype, op)) is not None:
        short.reduce(flat)
        return
    before: tuple[np.ndarray, StagingBuffers] | None = None
    for piece in pieces(flat, PIECE_BYTES):
        stage = nodes.scratch.next_stage(piece)
        add_up(nodes, piece, stage, stage.result, op, nodes.node.size)
        if before is not None:
            _copy_out(*before)
        before = piece, stage
    nodes.barrier()
    if before is not None:
        _copy_out(*before)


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


def add_up(nodes: Nodes, piece: np.ndarray, stage: StagingBuffers, target: np.ndarray, op: Op, size: int) -> None:
    """Add up the private pieces of the ranks of a node, finished for `size` ranks. After it comes a barrier.

    This rank's part of the result is then in its `piece` and in `target`, which all ranks share. Both are 1-D, and of
    one length and dtype.
    """
    for cut, shared in stage.filled:
        shared[...] = piece[cut]
    nodes.barrier(all_reduce_fingerprint(piece.nbytes, piece.dtype, op))
    sources, mine = [*stage.before, piece[stage.domain_slice], *stage.after], piece[stage.node_slice]
    if stage.sums:
        accumulator(sources, piece.dtype, (), op.pairwise, size)(stage.own_sum)
        nodes.barrier()
        sources = stage.sums
    total, others = (mine, ()) if stage.spare is None else (stage.spare, (mine,))
    accumulator(sources, piece.dtype, (*others, target[stage.node_slice]), op, size)(total)


def _copy_out(piece: np.ndarray, stage: StagingBuffers) -> None:
    """Copy the result, except for the part that this rank has summed itself."""
    for cut, shared in stage.copied:
        piece[cut] = shared
