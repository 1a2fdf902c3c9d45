"""All-reduce of arrays in the shared memory of a node, in place: nothing is copied in or out.

    rank 0's array  [ a0 | b0 ]      rank 0 adds up a0 and a1  ──>  [ a | b ]  one array of the node;
    rank 1's array  [ a1 | b1 ]      rank 1 adds up b0 and b1  ──>             or, in place, the arrays of all ranks

Between nodes, leaders all-reduce the slices of the node's sum, as in `hierarchical.py`. If the ranks of a single node
share cores, the first rank sums short arrays for all, so that the others do not need a core to continue.

Short arrays that are reduced in place on one node are copied, so that one barrier is enough (`node_shared.py`).

Barriers: one before and one after; one more between nodes; for short arrays one, and a signal of the first rank. Bytes
read and written per node, for n ranks and arrays of s bytes: n s and s, in place n s and n s. Bytes sent: those of the
algorithm between nodes, on a slice.

The steps of a rank are stored for the next call with the same arrays: summing arrays of 64 KiB takes only as long as a
few lines of Python.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any

import numpy as np

from hpctrain.arrays.numpy_arrays import summable
from hpctrain.collectives.agreement import all_reduce_fingerprint
from hpctrain.collectives.all_reduce.hierarchical import Between, all_reduce_slice, leader_slice
from hpctrain.collectives.all_reduce.node_shared import is_short, prepared_node_shared
from hpctrain.collectives.combine import Step, combine_steps, run_steps
from hpctrain.collectives.nodes import Nodes
from hpctrain.collectives.scratch import PIECE_BYTES, TURNS
from hpctrain.collectives.shared_arrays import SharedArrays, SharedLocation
from hpctrain.comm.communicator import Buffer, PreparedAllReduce
from hpctrain.comm.operation import Op

COPIED_BYTES = 4 * 1024
"""Up to this size, copying each array is not slower than an additional barrier before the original is overwritten.

On 2 ranks, each with a core, 4 B take 5.8 us instead of 6.8, and 4 KiB the same; 16 KiB would take 8.1 instead of 6.6.
"""


class InWindow:
    """The all-reduces of one group on shared arrays."""

    def __init__(self, nodes: Nodes, arrays: SharedArrays, between: Between) -> None:
        """`between` is the algorithm between nodes."""
        self._nodes = nodes
        self._arrays = arrays
        self._between = between

    def prepare(
        self, buffer: Buffer, source: SharedLocation, result: SharedLocation, op: Op
    ) -> PreparedAllReduce | None:
        """What combines `buffer` of all ranks, located at `source`, into the array located at `result`.

        None if that is not possible: `source` must be in a per-rank shared array, and `result` the same or in a
        per-node one of the same group. Their positions must be the same on all ranks, otherwise running it raises
        CommunicationError.
        """
        is_of_all = result[0].of_node and result[0].group == source[0].group  # and not only of some ranks of the node
        if source[0].of_node or (result != source and not is_of_all):
            return None
        dtype = buffer.dtype
        key = source, result, buffer.nbytes, dtype, op
        prepared: PreparedAllReduce | None = self._arrays.cache.get(key)
        if prepared is None:
            if self._nodes.topology.num_nodes > 1 and summable(dtype) != dtype:
                return None
            op.check(dtype)
            prepared = self._arrays.cache[key] = self._make(source, result, buffer.size, dtype, op)
        return prepared

    def _make(
        self, source: SharedLocation, result: SharedLocation, length: int, dtype: np.dtype[Any], op: Op
    ) -> PreparedAllReduce:
        nodes = self._nodes
        sources, targets = (memory.on_all_ranks(offset, length, dtype) for memory, offset in (source, result))
        num_bytes, on_one_node = length * dtype.itemsize, nodes.topology.num_nodes == 1
        call = all_reduce_fingerprint(num_bytes, dtype, op)
        place = hash((source[0].number, source[1], result[0].number, result[1]))
        short = is_short(nodes, num_bytes)
        if short and nodes.crowded and on_one_node:
            if nodes.node.rank > 0:
                return _in_order(partial(nodes.node_barrier.follow, call ^ place))
            all_of_it = list(combine_steps(sources, targets, op, nodes.comm.size))
            return _in_order(partial(nodes.node_barrier.lead, call ^ place, partial(run_steps, all_of_it)))
        keeps_bits = num_bytes <= COPIED_BYTES and self._sums_in_rank_order(dtype)
        if short and source == result and (keeps_bits or not on_one_node):
            copied = prepared_node_shared(nodes, num_bytes, dtype, op, place)
            assert copied is not None, "it is short"
            return copied
        if on_one_node:
            return _in_order(partial(nodes.barrier, call ^ place), *self._sum(sources, targets, op), nodes.barrier)
        mine, *others = (leader_slice(nodes, target) for target in targets)
        return _in_order(
            partial(nodes.group_barrier, call + 1, place),  # other than `call`, with which arrays elsewhere begin
            *self._sum(sources, targets[:1], op.pairwise),
            nodes.barrier,
            partial(all_reduce_slice, nodes, targets[0], op, self._between),
            *(partial(np.copyto, other, mine) for other in others),
            nodes.barrier,
        )

    def _sums_in_rank_order(self, dtype: np.dtype[Any]) -> bool:
        """Whether `_sum` adds these numbers in rank order, without sums over NUMA domains: the bits stay the same."""
        return summable(dtype) == dtype and len(self._nodes.slice_owner.domains) == 1

    def _sum(self, sources: list[np.ndarray], targets: list[np.ndarray], op: Op) -> Iterator[Step]:
        """Sum over the node: at once, or in pieces if the sums over NUMA domains need intermediate memory."""
        nodes, dtype, length = self._nodes, summable(sources[0].dtype), sources[0].size
        owner = nodes.slice_owner
        one_domain = len(owner.domains) == 1
        # on several nodes all ranks create it together, even if only some nodes need it
        scratch = nodes.scratch if nodes.topology.num_nodes > 1 or not one_domain else None
        piece = max(1, length) if one_domain else PIECE_BYTES // dtype.itemsize
        for turn, start in enumerate(range(0, length, piece)):
            cut = slice(start, min(start + piece, length))
            domain_slice = owner.domain_slice(cut.stop - start)
            near = [sources[rank][cut][domain_slice] for rank in owner.neighbours]
            results = [target[cut][owner.node_slice(cut.stop - start)] for target in targets]
            if scratch is not None and not one_domain:
                stage = scratch.stage(turn % TURNS, dtype, cut.stop - start)
                yield from combine_steps(near, [stage.own_sum], op.pairwise, nodes.comm.size)
                yield nodes.barrier
                near = stage.sums
            yield from combine_steps(near, results, op, nodes.comm.size)


def _in_order(*steps: Step) -> PreparedAllReduce:
    """Runs steps that already know their arrays."""
    return PreparedAllReduce(lambda _: run_steps(steps))
