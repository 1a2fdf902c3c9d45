"""All-reduce in two levels for long arrays: a ring between nodes, overlapped with sums in shared memory.

    ring      block 3 passes     block 2 passes     block 1 passes    ...
    memory    block 2 is summed  block 1 is summed  block 0 is summed      received blocks are copied out, row by row

Steps and bytes as in `hierarchical.py`. But the ranks of a node sum a row of a block just before it is sent, and copy
received rows while the network sends the next ones. A row is a segment for each leader.

16 MiB on four hosts of 2 ranks, which shared 2 cores, with links of 1 Gbit/s: 228 ms, compared with 235 for
`hierarchical` with a ring, and 210 for the links alone.
"""

from __future__ import annotations

import numpy as np

from hpctrain.collectives.all_gather import all_gather_steps
from hpctrain.collectives.all_reduce.between_nodes import between_nodes, in_few_steps
from hpctrain.collectives.all_reduce.hierarchical import (
    LONG_PIECE_BYTES,
    Between,
    add_up_on_node,
    hierarchical,
    leader_slice,
)
from hpctrain.collectives.combine import pieces
from hpctrain.collectives.nodes import Nodes
from hpctrain.collectives.reduce_scatter import reduce_scatter_steps
from hpctrain.comm.communicator import Buffer, run
from hpctrain.comm.operation import Op
from hpctrain.layout.blocks import blocks
from hpctrain.layout.partners import passing
from hpctrain.layout.segments import SEGMENT_BYTES

SHORT_BLOCK_BYTES = 256 * 1024
"""Up to this size, blocks are sent faster than the barriers that their rows would need."""


def hierarchical_ring(nodes: Nodes, buffer: Buffer, op: Op, between: Between = between_nodes) -> None:
    """Combine the contiguous `buffer` of all ranks, in place; `between` sums short blocks. All ranks."""
    for long_piece in pieces(buffer.reshape(-1), LONG_PIECE_BYTES):
        if long_piece.nbytes <= SHORT_BLOCK_BYTES * nodes.topology.num_nodes:
            hierarchical(nodes, long_piece, op, between)
        else:
            _row_by_row(nodes, long_piece, op)


def few_steps(nodes: Nodes, buffer: Buffer, op: Op) -> None:
    """`hierarchical_ring`, with `in_few_steps` between the nodes. All ranks."""
    hierarchical_ring(nodes, buffer, op, between=in_few_steps)


def _row_by_row(nodes: Nodes, private: np.ndarray, op: Op) -> None:
    node, num_nodes = nodes.topology.nodes[nodes.comm.rank], nodes.topology.num_nodes
    across, shared = nodes.across, nodes.scratch.long_result(private)  # created by all ranks together
    cuts = blocks(private.size, num_nodes)
    own, result = ([pieces(of[cut], SEGMENT_BYTES * nodes.num_leaders) for cut in cuts] for of in (private, shared))

    def add_up_row(block: int, row: int) -> None:
        add_up_on_node(nodes, own[block][row], result[block][row], op)

    def copy_out_row(block: int, row: int) -> None:
        nodes.barrier()
        np.copyto(own[block][row], result[block][row])

    if nodes.is_leader:
        mine = [[leader_slice(nodes, row) for row in block] for block in result]
        run(reduce_scatter_steps(across, mine, op.pairwise, add_up_row))
        for segment in mine[node]:
            op.finish(segment, nodes.comm.size)
        run(all_gather_steps(across, mine, copy_out_row))
    else:
        for first, do in ((node - 1, add_up_row), (node, copy_out_row)):
            for block in passing(first, num_nodes):
                for row in range(len(own[block])):
                    do(block, row)
