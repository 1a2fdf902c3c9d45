"""Bitwise identical gradients at any world size: a sum over micro-batches in the order of a fixed binary tree.

    micro-batches   0   1   2   3   4   5   6   7        The global batch is divided in the same way for any
    rank            0   0   0   1   1   1   2   2        number of ranks, with one gradient for each part.
    partial sums    0-1     2   3   4-5     6-7          Each rank computes the sums that it can complete;
    slices          each rank gets its slice of all partial sums, adds them, and all gather the result.

Every addition of the tree (`layout/summation_tree.py`) is made once, with the same operands, on any rank: so the sum
is bitwise identical on 1, 3 or 8 ranks. Only messages between two ranks are used, so this also holds for different MPI
libraries, and without MPI.

Bytes sent per rank and step, for gradients of n bytes: (k+1) (p-1)/p n, where k is the number of partial sums of the
rank. k is 1, as for a ring, if p and the number of micro-batches are powers of two; otherwise at most 2 log2(m) + 1 for
m micro-batches on the rank. Additional memory compared with all-reduce: k+1 times n.

Demmel and Nguyen, "Parallel reproducible summation", IEEE Transactions on Computers 64 (2015), section 1, describe a
fixed order of summation; their method also makes the sum independent of the order, at a higher cost.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from itertools import chain
from typing import Any

import numpy as np

from hpctrain.arrays.portable import copy_of, empty
from hpctrain.collectives.group import Group
from hpctrain.comm.communicator import wait_for
from hpctrain.comm.operation import Op
from hpctrain.comm.rank_ranges import named
from hpctrain.errors import ModelError
from hpctrain.layout.blocks import blocks
from hpctrain.layout.summation_tree import Subtree, TreeSum, subtrees
from hpctrain.parallel.data.components import Components, StrategyInputs
from hpctrain.parallel.data.gradient_sync.gradient_sync import PrivateGradientBuffers
from hpctrain.parallel.data.route import Route
from hpctrain.parallel.data.weight_partition import ReplicatedPartition
from hpctrain.parallel.data.weight_sync.weight_sync import ReplicatedWeights
from hpctrain.parallel.memory import is_on_gpu, private
from hpctrain.parallel.trainable import Notes, Trainable


class ReproducibleGradients(PrivateGradientBuffers):
    """Implements `GradientSync` and `Accumulation`: rank r computes its block of the micro-batches.

    Gradients are summed, not averaged, which would round differently at each world size; the loss is scaled instead.
    Micro-batches without samples, and so without a backward pass, are the last ones, and count as zeros.
    """

    loss_scale = 1
    is_reproducible = True

    def __init__(self, group: Group, route: Route, num_micro_batches: int) -> None:
        super().__init__(group)
        self._route = route
        self._num_micro_batches = num_micro_batches
        cuts = blocks(num_micro_batches, group.size)
        self._mine = cuts[group.rank]
        self._partials = [subtrees(cut, num_micro_batches) for cut in cuts]  # subtrees of each rank
        self.num_micro_batches = self._mine.stop - self._mine.start
        self.description = f"reproducible ({num_micro_batches} micro-batches, fixed order)"
        self._tied: Collection[int] = ()  # buffers with weights that several stages use
        self._add_up: Callable[[Mapping[int, Any]], None]
        self._begin()

    def _begin(self) -> None:
        """Start a new step."""
        self._next = self._mine.start
        # sums by buffer
        self._sums = defaultdict[int, TreeSum[Any]](lambda: TreeSum(self._num_micro_batches, _add))
        self._parts: list[dict[int, Any]] = []  # for each pass, by buffer, gradients of weights that several stages use
        self._notes: list[np.ndarray] = []

    def check(self, trainable: Trainable, read_gradients: bool) -> None:
        """Refuse models whose results depend on which rank has which sample."""
        if read_gradients:
            raise ModelError(
                "with micro_batches, gradients are summed once per step, not after each backward(): use "
                "read_gradients=False"
            )
        if trainable.statistics():
            raise ModelError(
                "training.reproducible=true: the running means of a layer such as BatchNorm depend on the samples "
                "of each rank, and so on the number of ranks: use GroupNorm or LayerNorm instead"
            )

    def add_stages(self, buckets: Collection[int], add_up: Callable[[Mapping[int, Any]], None]) -> bool:
        """True, to add in the order of one process: first within a micro-batch.

        This needs memory until the end of a step.
        """
        self._tied, self._add_up = buckets, add_up
        return True

    def end_pass(self, trainable: Trainable) -> None:
        """Take the gradients of this pass, so that the next pass starts from 0."""
        self._notes.append(trainable.collect())
        if self._tied:
            self._parts.append({number: copy_of(self._gradient_buffers[number]) for number in self._tied})
        for number, buffer in enumerate(self._gradient_buffers):
            if number not in self._tied:
                self._push(number, self._next, buffer)
            buffer[...] = 0  # some backward passes add to existing values
        self._next += 1
        trainable.forget_gradients()

    def _push(self, number: int, micro_batch: int, gradient: Any) -> None:
        self._sums[number].push(Subtree(micro_batch, micro_batch + 1), self._route.copy(gradient))

    def finish(self, notes: Notes) -> None:
        """Sum every gradient buffer over all micro-batches. Of notes, which are flags, the largest is used."""
        for micro_batch, parts in enumerate(self._parts, self._mine.start):
            self._add_up(parts)
            for number, gradient in parts.items():
                self._push(number, micro_batch, gradient)
        for unused in subtrees(slice(self._next, self._mine.stop), self._num_micro_batches):
            for number, buffer in enumerate(self._gradient_buffers):
                self._sums[number].push(unused, self._route.read(private(buffer, len(buffer))))
        for earlier in self._notes:  # only those of the model
            np.maximum(notes[: len(earlier)], earlier, out=notes[: len(earlier)])
        self._group.all_reduce(notes, Op.MAX)
        with self._group.traffic.timed():
            for number, buffer in enumerate(self._gradient_buffers):
                with self._route.buffer(buffer) as total:
                    self._add_ranks([sums for _, sums in self._sums[number].parts], total)
        self._begin()

    def _add_ranks(self, own: list[Any], total: Any) -> None:
        """Set `total` to the sum of all ranks' partial sums."""
        comm = self._group.comm
        cuts = blocks(len(total), comm.size)
        mine = cuts[comm.rank]
        parts = [[empty(total, mine.stop - mine.start) for _ in its] for its in self._partials]
        parts[comm.rank] = [sums[mine] for sums in own]
        peers = [(comm.rank + step) % comm.size for step in range(1, comm.size)]
        sends = [(sums[cuts[peer]], peer) for peer in peers for sums in own]
        wait_for(self._route.exchange(sends, [(part, peer) for peer in peers for part in parts[peer]]))
        tree: TreeSum[Any] = TreeSum(self._num_micro_batches, _add)
        for subtree, part in zip(chain(*self._partials), chain(*parts), strict=True):
            tree.push(subtree, part)
        total[mine] = tree.parts[0][1]
        self._route.all_gather([total[cut] for cut in cuts])


def _add(left: Any, right: Any) -> Any:
    left += right
    return left


def build_reproducible(inputs: StrategyInputs) -> Components:
    """The components for `training.reproducible`. All ranks."""
    group, micro_batches = inputs.group, inputs.micro_batches
    gradients = ReproducibleGradients(group, inputs.route, micro_batches)
    idle = group.calls.world_ranks[micro_batches:]
    notes = [f"{named(idle)} idle: training.micro_batches is only {micro_batches}"] if idle else []
    if is_on_gpu(inputs.model):
        notes.append("kernels on a GPU may sum in any order: bitwise identical results are only guaranteed on CPUs")
    return Components(ReplicatedPartition(), gradients, ReplicatedWeights(), accumulation=gradients, notes=tuple(notes))
