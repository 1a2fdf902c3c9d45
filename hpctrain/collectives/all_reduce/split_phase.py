"""Split-phase sums: each rank provides its numbers, computes something else, and fetches the sum later.

    rank 0    copies a0 ── computes ── ............... adds a0 a1
    rank 1    ............ copies a1 ── computes ── adds a0 a1

On one node the numbers are in shared memory, so no thread or message is needed. A rank only waits in the second phase,
for ranks that have not reached the first one. Ranks synchronise with a split-phase barrier (Gupta 1989, "The fuzzy
barrier"). Between nodes the group's nonblocking all-reduce is used.

Barriers: 1, for more than two ranks and long arrays 2. Bytes copied per rank: at most 2 n. Bytes sent within a node: 0.
"""

from __future__ import annotations

from collections.abc import Callable
from math import prod
from typing import TYPE_CHECKING, Any

import numpy as np

from hpctrain.arrays.library import library_of, on_host
from hpctrain.collectives.agreement import all_reduce_fingerprint
from hpctrain.collectives.all_reduce.node_shared import SHORT_BYTES
from hpctrain.collectives.combine import combine
from hpctrain.comm.flight_log import NOBODY
from hpctrain.comm.operation import Op
from hpctrain.layout.blocks import block

if TYPE_CHECKING:
    from hpctrain.collectives.group import Group


class SplitPhaseSum:
    """Split-phase sums of one group, one at a time."""

    def __init__(self, group: Group) -> None:
        """All ranks of the group."""
        self._group = group
        self._barrier = group.nodes.make_barrier() if group.num_nodes == 1 < group.size else None
        self._slots: list[list[np.ndarray]] = [[], []]  # used in turn, because others may still read the last one
        self._turn = 0

    def start(self, array: Any) -> Callable[[], Any]:
        """Run the first phase; returns a function for the second phase, which returns the sum: a new array. All ranks.

        `array` has the same shape and dtype on all ranks, and is not changed. On one node the second phase raises
        CommunicationError if ranks differ.
        """
        if self._group.size == 1:
            return lambda: array
        total = library_of(array).empty(array, prod(array.shape)).reshape(array.shape)
        buffer = None if self._barrier is None or self._group.may_transport(total) else library_of(total).view(total)
        if buffer is None:
            total[...] = array
            return self._group.all_reduce_async(total, compare=False).wait
        finish = self._start_on_node(on_host(array).reshape(-1), buffer.reshape(-1))

        def second() -> Any:
            finish()
            return total

        return second

    def _start_on_node(self, own: np.ndarray, total: np.ndarray) -> Callable[[], None]:
        """From one 1-D buffer to another."""
        barrier, calls, rank, size = self._barrier, self._group.calls, self._group.rank, self._group.size
        assert barrier is not None
        fingerprint = all_reduce_fingerprint(total.nbytes, total.dtype, Op.SUM)
        with calls.collective("all_reduce_async", total, Op.SUM) as call:
            parts = self._next_slot(total)
            parts[rank][...] = own
            arrived = barrier.arrive(fingerprint)
        call.go_on()
        number, index = calls.number, call.index

        def finish() -> None:
            with calls.wait("all_reduce", total, number, NOBODY):
                barrier.leave(*arrived)
                if size == 2 or size * total.nbytes <= SHORT_BYTES:
                    combine(parts, total, Op.SUM, size)
                else:
                    mine = block(total.size, size, rank)
                    combine([its[mine] for its in parts], parts[0][mine], Op.SUM, size)
                    barrier.wait(fingerprint)
                    total[...] = parts[0]
            call.finish(index)

        return finish

    def _next_slot(self, like: np.ndarray) -> list[np.ndarray]:
        """Memory of each rank, for a 1-D array.

        It is not in use: every rank that started the last sum had finished the one before.
        """
        self._turn = 1 - self._turn
        slot = self._slots[self._turn]
        if not slot or slot[0].size < like.nbytes:
            eighth = 1 << max((like.nbytes - 1).bit_length() - 4, 6)  # rounded up, so that it rarely has to grow
            num_bytes = -(-like.nbytes // eighth) * eighth
            slot = self._slots[self._turn] = self._group.node_comm.shared_memory(num_bytes, "sums of activations")
        return [memory[: like.nbytes].view(like.dtype) for memory in slot]
