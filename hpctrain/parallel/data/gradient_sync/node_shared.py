"""Reduce-scatter in the shared memory of a node: each rank sums the slice that it owns, over all ranks.

    rank 0's gradient buffer  [ a0 | b0 ]      rank 0: a = a0 + a1, and updates the weights of slice a
    rank 1's gradient buffer  [ a1 | b1 ]      rank 1: b = b0 + b1, and updates the weights of slice b

If the node has several NUMA domains, slices are first summed within each (`collectives/node_reduction.py`). With
several nodes they are then exchanged between nodes, during backward, and may be compressed for this.

16-bit gradients are summed in float32, and the mean is rounded once.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import numpy as np

from hpctrain.base.fence import Fence
from hpctrain.base.formatting import count
from hpctrain.collectives import by_size
from hpctrain.collectives.combine import Step, combine, combine_steps, run_steps
from hpctrain.collectives.group import Group
from hpctrain.collectives.node_reduction import domain_sum_steps, sources_to_add
from hpctrain.collectives.nodes import Nodes
from hpctrain.comm.background import Condition
from hpctrain.comm.communicator import Steps
from hpctrain.comm.operation import Op
from hpctrain.parallel.data.gradient_sync.gradient_sync import (
    BUCKETS_IN_BACKWARD,
    NUM_CHANNELS,
    POLL_SECONDS,
    BucketQueue,
    StatelessGradientSync,
)
from hpctrain.parallel.data.weight_partition import NodeSlices
from hpctrain.parallel.memory import NodeMemory
from hpctrain.parallel.trainable import Notes, Places

_MARKS = 512  # number of buckets whose marks share one allocation, which takes at least a page for each rank


class NodeSharedGradients(StatelessGradientSync):
    """Implements `GradientSync` for ranks on a single node.

    Sums are computed after backward, because all cores are busy until then.
    """

    way = "through shared memory"

    def __init__(self, group: Group, slices: NodeSlices) -> None:
        super().__init__(group)
        self._slices = slices
        self._memory = NodeMemory(group, slices)
        # for each gradient buffer, the buffers of all ranks of the node
        self._gradient_buffers: list[list[np.ndarray]] = []
        self._notes: list[np.ndarray] = []
        self._sums: dict[bool, list[Step]] = {}  # the steps for all buffers, by whether all ranks get the sums
        self.description = f"node_shared ({count(group.local_size, 'rank')}, one copy of the weights)"

    def allocate(self, like: Any, length: int, places: Places = ()) -> Any:
        """Allocates memory of this rank that the others of the node can read."""
        mine, everybody = self._memory.per_rank(like, length)
        self._gradient_buffers.append(everybody)
        self._sums.clear()
        return mine

    def finish(self, notes: Notes) -> None:
        """Sum this rank's slices in place."""
        self._group.traffic.run(self._sum, notes, False)

    def finish_everywhere(self, notes: Notes) -> None:
        """Sum this rank's slices, and write each into the gradient buffers of all ranks."""
        self._group.traffic.run(self._sum, notes, True)

    def add_owners(self, number: float) -> float:
        """The sum over the ranks of the node, in rank order."""
        return sum(self._group.node_comm.gather_objects(number))

    def _sum(self, notes: Notes, everywhere: bool) -> None:
        # The notes are summed once the buffers of all ranks of the node are full.
        if not self._notes:
            _, self._notes = self._memory.per_rank(notes, len(notes))
        self._notes[self._group.local_rank][...] = notes
        self._group.nodes.barrier()
        np.add.reduce(self._notes, axis=0, out=notes)

        # Preparing the sum of a short slice takes longer than the sum, so it is done once.
        if everywhere not in self._sums:
            self._sums[everywhere] = [*self._all_steps(everywhere)]
        for step in self._sums[everywhere]:
            step()

    def _all_steps(self, everywhere: bool) -> Iterator[Step]:
        nodes = self._group.nodes
        if len(nodes.slice_owner.domains) > 1:
            yield partial(_sum_in_domains, nodes, self._gradient_buffers)
        for number in range(len(self._gradient_buffers)):
            yield from self._sum_steps(number, everywhere)
        if everywhere:
            yield nodes.barrier

    def _sum_steps(self, number: int, everywhere: bool) -> Iterator[Step]:
        """They sum this rank's slice of a bucket into its own gradient buffer, or into those of all ranks."""
        buffers, size = self._gradient_buffers[number], self._group.size
        targets = buffers if everywhere else [buffers[self._group.local_rank]]
        own = self._slices.of(buffers[0])
        if buffers[0].itemsize == 2:
            from hpctrain.arrays.torch_halves import mean_in_float32

            yield partial(mean_in_float32, [buffer[own] for buffer in buffers], [out[own] for out in targets], size)
            return
        for cut, sources in sources_to_add(self._group.nodes.slice_owner, buffers, own):
            yield from combine_steps(sources, [target[cut] for target in targets], Op.MEAN, size)


def _sum_in_domains(nodes: Nodes, gradient_buffers: list[list[np.ndarray]]) -> None:
    for buffers in gradient_buffers:
        if buffers[0].itemsize > 2:  # 16 bits would round the sum of a domain
            run_steps(domain_sum_steps(nodes.slice_owner, buffers, Op.MEAN))
    nodes.barrier()


class HierarchicalNodeSharedGradients(NodeSharedGradients):
    """Implements `GradientSync` for several nodes: slices are summed during backward.

        node A  rank 0: a     rank 1: b       each rank sums its slice over the node ...
                   │             │
        node B  rank 2: a     rank 3: b       ... and all-reduces it with the owners of that slice elsewhere

    A gradient buffer is sent when all ranks of the node have filled it: the network takes longer than memory, and needs
    few cores. For N nodes, each node sends 2 (N-1)/N of the gradients, divided among its ranks.
    """

    overlaps_backward = True
    fewest_buckets = BUCKETS_IN_BACKWARD
    way = "through shared memory, and by messages between nodes, during backward"

    def __init__(self, group: Group, slices: NodeSlices) -> None:
        super().__init__(group, slices)
        self._rounds = 0
        self._full: list[list[np.ndarray]] = []  # for each buffer, the last round in which each rank has filled it
        self._marks: list[np.ndarray] = []  # the memory of the latest of these, for each rank
        self._queue = BucketQueue(group.worker, self._exchange, NUM_CHANNELS, POLL_SECONDS)
        self._channels = [group.nodes.channel_across() for _ in range(NUM_CHANNELS)]
        self._fence = Fence()
        self.description = f"node_shared ({group.num_nodes} nodes, one copy of the weights on each)"

    def allocate(self, like: Any, length: int, places: Places = ()) -> Any:
        """Allocates memory of this rank that the others of the node can read."""
        place = len(self._full) % _MARKS
        if not place:
            _, self._marks = self._memory.per_rank(np.empty(0, np.int64), _MARKS)
        self._full.append([marks[place : place + 1] for marks in self._marks])
        return super().allocate(like, length, places)

    def start(self, number: int) -> None:
        """Mark the buffer as full for the other ranks of the node, and add it to the queue."""
        self._fence()  # the data must be visible before the mark
        self._full[number][self._group.local_rank][0] = self._rounds + 1
        self._queue.fill(number, len(self._gradient_buffers))

    def _exchange(self, number: int, channel: int) -> Steps[None]:
        """Sum this rank's slice over the node and then over the nodes, in place. In the background."""
        buffers = yield from self._filled(number)
        mine = self._slices.of(buffers[0])
        sources = [buffer[mine] for buffer in buffers]
        with self._node_mean(sources, self._group.size) as total:
            yield from by_size.all_reduce_steps(self._channels[channel], total, Op.SUM)

    @contextmanager
    def _node_mean(self, sources: list[np.ndarray], divisor: float) -> Iterator[np.ndarray]:
        """Their sum over `divisor`, in at least 32 bits, to change in place. Afterwards this rank's source has it."""
        own = sources[self._group.local_rank]
        if own.itemsize > 2:
            combine(sources, own, Op.MEAN, divisor)
            yield own
            return
        from hpctrain.arrays.torch_halves import as_numbers, mean_in_float32

        total = np.empty(len(own), np.float32)
        mean_in_float32(sources, [total], divisor)
        yield total
        as_numbers(own).copy_(as_numbers(total))

    def _filled(self, number: int) -> Steps[list[np.ndarray]]:
        """The buffers with this number of all ranks of the node, when all are full."""
        full = self._full[number]
        yield Condition(lambda: all(rank[0] > self._rounds for rank in full))
        Fence()()
        return self._gradient_buffers[number]

    def finish(self, notes: Notes) -> None:
        """Start the remaining buckets, and wait for all. The notes are summed meanwhile."""
        for number, full in enumerate(self._full):
            if full[self._group.local_rank][0] <= self._rounds:
                self.start(number)
        self._group.all_reduce(notes, Op.SUM)
        with self._group.traffic.timed():
            self._queue.finish(len(self._gradient_buffers))
            self._rounds += 1
            self._group.nodes.barrier()  # until then, other ranks of the node use this rank's buffers

    def finish_everywhere(self, notes: Notes) -> None:
        """Also copy the slices of the other ranks from their gradient buffers."""
        self.finish(notes)
        with self._group.traffic.timed():
            for buffers in self._gradient_buffers:
                mine = buffers[self._group.local_rank]
                for buffer, cut in zip(buffers, self._slices.all_owned(mine.size, mine.itemsize), strict=True):
                    mine[cut] = buffer[cut]
            self._group.nodes.barrier()
