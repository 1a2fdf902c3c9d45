"""Broadcast for ranks on known nodes: MPI's own, or messages between nodes and shared memory within nodes.

Between nodes MPI's own is only used for short arrays.

`hierarchical`: one leader of each node communicates with the other nodes.

    root ──> a leader of each node ──> the ranks of its node

It is the leader with the local rank of the root, so that the root itself sends. If the root is not a leader, local rank
0 is used, and the root first shares its buffer on its own node.

`node_shared`: the root writes, and all others read at the same time. Barriers: 1 per piece. Bytes sent: 0.

    root     piece 2 ──> [ half 0 ]        while the root fills in one half, the others copy the other one out
    others   piece 1 <── [ half 1 ]
"""

from __future__ import annotations

import numpy as np

from hpctrain.collectives.agreement import SHORT_BYTES, fingerprint
from hpctrain.collectives.broadcast import broadcast
from hpctrain.collectives.combine import pieces
from hpctrain.collectives.nodes import Nodes
from hpctrain.collectives.scratch import PIECE_BYTES
from hpctrain.comm.communicator import Buffer
from hpctrain.layout.blocks import block

# Range of sizes for which shared memory is faster on one node: there MPI's own broadcast takes up to twice as long. For
# shorter arrays the barrier costs more than it gains, and longer ones MPI copies once, shared memory twice.
_SHARED_FROM_BYTES, _SHARED_TO_BYTES = 32 * 2**10, 4 * 2**20


def broadcast_on_nodes(nodes: Nodes, buffer: Buffer, root: int, kind: str = "") -> None:
    """Copy the contiguous `buffer` of `root` to all ranks, where it has the same length and dtype. All ranks.

    `kind` describes numbers that are sent in another dtype. Raises CommunicationError on all ranks if any of these or
    `root` differ.
    """
    call = fingerprint(f"broadcast of {kind}", buffer.nbytes, buffer.dtype.num, root)
    if nodes.topology.num_nodes == 1 and _SHARED_FROM_BYTES <= buffer.nbytes <= _SHARED_TO_BYTES:
        node_shared(nodes, buffer, root, call)
        return
    nodes.group_barrier(call)
    if nodes.comm.native and (nodes.topology.num_nodes == 1 or buffer.nbytes <= SHORT_BYTES):
        nodes.comm.native.broadcast(buffer, root)
    else:
        hierarchical(nodes, buffer, root)


def hierarchical(nodes: Nodes, buffer: Buffer, root: int) -> None:
    """Copy the contiguous `buffer` of `root` to all ranks, where it has the same length and dtype. All ranks."""
    topology, rank = nodes.topology, nodes.comm.rank
    home, place = topology.nodes[root], topology.local_rank(root)
    leader = place if place < nodes.num_leaders else 0
    across = nodes.across  # created by all ranks together
    root_shares_first = topology.nodes[rank] == home and place != leader
    if root_shares_first:
        node_shared(nodes, buffer, place)
    if nodes.node.rank == leader:
        broadcast(across, buffer, home)
    if not root_shares_first:
        node_shared(nodes, buffer, leader)


def from_first_node(nodes: Nodes, shared: Buffer) -> None:
    """Copy a 1-D buffer that the ranks of each node share from the first node to the others. All ranks.

    It begins when all ranks of the first node have come, so any of them may have written it.
    """
    nodes.barrier()
    if nodes.topology.num_nodes > 1:
        across = nodes.across  # created by all ranks together
        if nodes.is_leader:
            broadcast(across, shared[block(len(shared), nodes.num_leaders, nodes.node.rank)], 0)
        nodes.barrier()


def node_shared(nodes: Nodes, buffer: Buffer, root: int, call: int = 0) -> None:
    """Copy the contiguous `buffer` of rank `root` of this node to all its ranks. All of them.

    Raises CommunicationError if the fingerprint of their `call` differs.
    """
    for piece in pieces(buffer.reshape(-1), PIECE_BYTES):
        shared = nodes.scratch.next_stage(piece).result
        if nodes.node.rank == root:
            np.copyto(shared, piece)
        nodes.barrier(call)
        if nodes.node.rank != root:
            np.copyto(piece, shared)
