"""Hogwild: all ranks update shared weights without waiting for each other, and without servers.

    copy <- shared        no lock: other ranks may be adding at the same time
    step on the copy      by this rank's own optimizer, with its own gradient
    shared += copy - what it was

On one node the shared weights are in memory that all ranks have mapped, and nothing is sent. On several nodes each rank
holds a block of them; for n bytes of weights and p ranks, a step sends and fetches (p-1)/p n.

Recht et al. 2011, "Hogwild!: a lock-free approach to parallelizing stochastic gradient descent" (NIPS).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Any

import numpy as np

from hpctrain.arrays.library import host_buffer, on_host
from hpctrain.collectives.group import Group
from hpctrain.comm.background import BackgroundTask, Condition
from hpctrain.comm.communicator import Steps
from hpctrain.comm.window import SharedWindow, Window
from hpctrain.layout.blocks import blocks
from hpctrain.parallel.data.components import Components, StrategyInputs
from hpctrain.parallel.data.weight_partition import ReplicatedPartition
from hpctrain.parallel.trainable import Bucket, Notes
from hpctrain.strategies.asynchronous_mode import Asynchronous
from hpctrain.strategies.replicas import OwnGradients
from hpctrain.strategies.staleness import SampledWeights, Staleness, StaleWeights, histogram

_LINE = 64  # bytes of a cache line

ADDERS: dict[str, Callable[[Window], Callable[[np.ndarray, int, int], None]]] = {
    "none": lambda window: window.add,
    "shard": lambda window: window.add_alone,
}
"""Functions that add changes, by the value of the setting `parallel.locking`."""


class SharedParameters:
    """1-D arrays of fixed lengths and dtypes in a window, of which each rank holds a block."""

    def __init__(
        self,
        make: Callable[[int], Window],
        rank: int,
        size: int,
        arrays: Sequence[tuple[int, np.dtype[Any]]],
        locking: str,
    ) -> None:
        """`make(num_bytes)` creates a window of `size` ranks; `arrays` are their lengths and dtypes. All ranks."""
        self._rank = rank
        self._size = size
        sizes = [-(-length // size) * dtype.itemsize for length, dtype in arrays]
        self._offsets = [0, *accumulate(-(-num_bytes // _LINE) * _LINE for num_bytes in sizes)]
        self.window = make(self._offsets[-1])
        self._add = ADDERS[locking](self.window)

    def _blocks(self, values: np.ndarray) -> list[tuple[int, np.ndarray]]:
        """Each rank and its block, starting with this rank, so that ranks access different blocks at the same time."""
        cuts = blocks(values.size, self._size)
        order = [(self._rank + step) % self._size for step in range(self._size)]
        return [(rank, values[cuts[rank]]) for rank in order if cuts[rank].stop > cuts[rank].start]

    def fill(self, number: int, values: np.ndarray) -> None:
        """Write this rank's block of `values`, 1-D and like array `number`."""
        for rank, part in self._blocks(values):
            if rank == self._rank:
                self.window.put(part, rank, self._offsets[number])

    def read(self, number: int, into: np.ndarray) -> None:
        """Copy all blocks to a 1-D array, while others may be adding."""
        for rank, part in self._blocks(into):
            self.window.get(part, rank, self._offsets[number])

    def add(self, number: int, change: np.ndarray) -> None:
        """Add a 1-D `change` to all blocks."""
        for rank, part in self._blocks(change):
            self._add(part, rank, self._offsets[number])


class HogwildWeights(StaleWeights):
    """Implements `WeightSync`. Each rank has its copy, the previous copy, and the state of its own optimizer."""

    has_replicas = True

    def __init__(self, group: Group, locking: str) -> None:
        self._group = group
        self._locking = locking
        self._staleness = Staleness()
        self._has_begun = False
        self._must_answer = False  # whether one-sided operations of other nodes may wait for this rank
        self._answering: BackgroundTask[None] | None = None
        self._is_settled = False
        self._version = 0  # number of updates at the last copy of the shared weights

    def attach(self, buckets: Sequence[Bucket]) -> None:
        """Create the shared parameters."""
        super().attach(buckets)
        self._copied: list[np.ndarray] = []  # for each bucket, the values of the last copy
        for bucket in buckets:
            with host_buffer(bucket.weights) as buffer:
                self._copied.append(np.empty_like(buffer))
        arrays = [(copied.size, copied.dtype) for copied in self._copied]
        self._sampled = SampledWeights(buckets, "hogwild adds what each rank has changed, so it would count for each")
        self._shared = SharedParameters(self._make_window, self._group.rank, self._group.size, arrays, self._locking)

    def _make_window(self, num_bytes: int) -> Window:
        """Shared memory if all ranks are on one node, else a window of MPI."""
        if self._group.num_nodes == 1:
            return SharedWindow(self._group.node_comm, num_bytes)
        self._must_answer = True
        return self._group.comm.window(num_bytes)

    def begin(self) -> None:
        """In the first step: share the initial weights. All ranks."""
        if self._must_answer and self._answering is None:
            self._is_settled = False
            self._answering = self._group.run_in_background("one-sided operations", self._answer())
        if self._has_begun:
            return
        self._has_begun = True
        for number, bucket in enumerate(self._buckets):
            with host_buffer(bucket.weights) as buffer:
                self._copied[number][...] = buffer
                self._shared.fill(number, buffer)
        self._group.comm.idle_barrier()
        self._sampled.note()

    def start_again(self) -> None:
        """The next step shares the loaded weights."""
        self._has_begun = False

    def before_step(self) -> None:
        """Raises ModelError if anything except the optimizer has changed the copy."""
        self._sampled.check()

    def after_step(self) -> None:
        """Add the change to the shared weights, and copy them again."""
        with self._group.traffic.timed():
            self._staleness.add(self._shared.window.count_update() - self._version)
            for number, bucket in enumerate(self._buckets):
                change = self._copied[number]
                np.subtract(on_host(bucket.weights), change, out=change)
                self._shared.add(number, change)
            self._copy()

    def _answer(self) -> Steps[None]:
        """Let MPI handle one-sided operations regularly while this rank computes or sleeps.

        If a network cannot access the memory of another node by itself, such an operation waits until its target calls
        MPI, several times for one operation.
        """
        comm = self._group.comm

        def looked() -> bool:
            comm.progress(comm.rank)
            return self._is_settled

        yield Condition(looked)

    def _copy(self) -> None:
        """Copy the current shared weights."""
        self._version = self._shared.window.num_updates
        for number, bucket in enumerate(self._buckets):
            with host_buffer(bucket.weights) as buffer:
                self._shared.read(number, buffer)
            self._copied[number][...] = on_host(bucket.weights)  # 16-bit weights are rounded here
        self._sampled.note()

    def _settle(self) -> None:
        """Waits for all updates; then every rank copies the shared weights."""
        if self._has_begun:
            self._group.comm.idle_barrier()
            self._copy()
            self._group.comm.idle_barrier()  # before any rank continues
        if self._answering is not None:
            self._is_settled = True  # valid until the next step
            self._answering.wait()
            self._answering = None

    def report(self) -> dict[str, Any]:
        """The number of other updates that started between a rank's copy of the weights and its update."""
        counts = self._group.comm.gather_objects(self._staleness.counts)
        return {"staleness": {"unit": "updates", **histogram(counts)}}

    def close(self) -> None:
        """Releases the window."""
        self._shared.window.close()


class HogwildGradients(OwnGradients):
    """Implements `GradientSync`: gradients are not exchanged."""

    def __init__(self, group: Group, weights: HogwildWeights, locking: str) -> None:
        locks = {"none": "no locks", "shard": "a lock for each part"}[locking]
        super().__init__(group, f"hogwild ({locks})")
        self._weights = weights

    def finish(self, notes: Notes) -> None:
        """In the first step, all ranks share the initial weights."""
        self._weights.begin()
        super().finish(notes)


def build_hogwild(inputs: StrategyInputs) -> Components:
    """The components. All ranks."""
    group, locking = inputs.group, inputs.settings.locking
    weights = HogwildWeights(group, locking)
    gradients = HogwildGradients(group, weights, locking)
    notes = inputs.notes_through_host("hogwild's shared weights are there", "strategy=local_sgd")
    return Components(ReplicatedPartition(), gradients, weights, Asynchronous(group), notes=notes)
