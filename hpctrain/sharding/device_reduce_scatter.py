"""Reduce-scatter of gradients by a transport: they stay on their device, and no host waits for its GPU.

Buckets are padded to equal parts. 16-bit gradients are summed in float32.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from functools import cached_property
from typing import Any
from weakref import WeakMethod

import numpy as np

from hpctrain.arrays.library import device_arrays_of, namespace_of, stream_of
from hpctrain.collectives.agreement import DifferentCallsError, fingerprint
from hpctrain.collectives.device.operations import Queued
from hpctrain.collectives.device.transport import DeviceTransport
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.errors import ModelError
from hpctrain.layout.blocks import block
from hpctrain.parallel.data.gradient_sync.all_reduce import DeviceAllReduce
from hpctrain.parallel.data.gradient_sync.device_bucket_queue import DeviceBucketQueue
from hpctrain.parallel.data.weight_partition import DisjointPartition
from hpctrain.parallel.memory import private
from hpctrain.sharding.hybrid_transport import HybridTransport
from hpctrain.sharding.reduce_scatter import (
    ReduceScatterBetweenGathers,
    ShardedGradients,
    describe_shards,
    sum_over_shards,
)

_MOST_WAITING = 3  # full buffers that wait for a gather, in units of the longest


def _reduce_scatter(
    transport: DeviceTransport | HybridTransport, whole: Any, own: Any, *, adds: bool = False
) -> Queued[None]:
    """Queue the mean of this rank's part of `whole`, which then replaces `own`, or is added to it."""
    arrays = device_arrays_of(whole)
    with arrays.on_gpu_of(whole):
        summed = arrays.flat(whole)
    is_direct = own.dtype == summed.dtype and not adds
    mean = own if is_direct else summed[block(len(summed), transport.size, transport.rank)]

    def keep() -> None:
        if adds:
            namespace_of(own).add(own, mean, out=own)
        elif not is_direct:
            own[...] = mean

    return Queued(transport.reduce_scatter(mean, summed, Op.MEAN), own, keep)


class DeviceReduceScatter(DeviceAllReduce):
    """Implements `GradientSync` with permanent buffers, which get the mean for what this rank owns (ZeRO stage 1).

    If the loop reads gradients, they get the whole mean, by an all-reduce.
    """

    def __init__(
        self, group: Group, shards: DisjointPartition, transport: DeviceTransport, hybrid: HybridTransport | None
    ) -> None:
        super().__init__(group, transport)
        self._scatters = hybrid or transport
        self._shards = shards
        self.description = f"reduce_scatter ({describe_shards(group, shards)} of the optimizer's state)"

    def add_owners(self, number: float) -> float:
        """The sum over a shard group."""
        return sum_over_shards(self._group, self._shards, number)

    def _part(self, whole: Any) -> tuple[slice, int]:
        return self._shards.owned(len(whole), whole.itemsize), self._scatters.size

    def _start(self, whole: Any) -> Callable[[], object]:
        if self.read_gradients:
            return super()._start(whole)
        return _reduce_scatter(self._scatters, whole, whole[self._shards.owned(len(whole), whole.itemsize)]).run


class DeviceBackwardReduceScatter(ShardedGradients):
    """Implements `GradientSync` with temporary buffers (ZeRO stage 2).

    A buffer is freed once the stream has been told to wait for it, two buckets later. So memory is bounded however far
    the host runs ahead, and kernels that use it again come after the exchange.
    """

    _MOST_QUEUED = 2  # temporary buffers: one being sent, and the next one

    def __init__(self, group: Group, shards: DisjointPartition, transport: DeviceTransport | HybridTransport) -> None:
        super().__init__(group, shards)
        self._transport = transport
        self._queued: deque[Queued[None]] = deque()

    def _queue(self, number: int, whole: Any, *, adds: bool) -> None:
        """Without a gradient buffer `whole`, this rank sends zeros."""
        own = self._own[number]
        if whole is None:
            whole = private(own, self._lengths[number])
        self._queued.append(_reduce_scatter(self._transport, whole, own, adds=adds))
        if len(self._queued) > self._MOST_QUEUED and not self.last_for_step:  # a stage has all its buffers anyway
            self._queued.popleft().run()

    def _wait_for_queued(self) -> None:
        while self._queued:
            self._queued.popleft().run()


class DeviceReduceScatterInTurns(DeviceBackwardReduceScatter):
    """Implements `GradientSync` for ZeRO stage 2, with a `DeviceBucketQueue`."""

    def __init__(self, group: Group, shards: DisjointPartition, transport: DeviceTransport | HybridTransport) -> None:
        super().__init__(group, shards, transport)
        self._bucket_queue = self.device_queue = DeviceBucketQueue(group, self._start_bucket, self._start_zeros)
        self._first_means: dict[int, Any] = {}  # of the buckets that are late on this rank

    def start(self, number: int) -> None:
        """Add the buffer to the queue."""
        self._bucket_queue.fill(number)

    def _start_bucket(self, number: int) -> None:
        self._queue(number, self._gradient_buffers.pop(number, None), adds=not self._is_new)

    def _start_zeros(self, number: int) -> None:
        """The mean gets new memory: before the first gradient of a pass, the loop may still need the last one."""
        own = self._own[number]
        mean = self._first_means[number] = private(own, len(own))
        _reduce_scatter(self._transport, private(own, self._lengths[number]), mean).run()

    def _send_all(self) -> None:
        self._bucket_queue.start_all()
        num_late = self._group.all_reduce(np.array([len(self._first_means)]), Op.SUM)[0]
        for number in self._bucket_queue.end_pass(any_late=num_late > 0):
            if number in self._first_means:
                self._start_bucket(number)
            else:
                self._queue(number, None, adds=True)
        self._wait_for_queued()
        while self._first_means:
            number, mean = self._first_means.popitem()
            self._own[number] += mean


class DeviceStepReduceScatter(DeviceReduceScatterInTurns):
    """Implements `GradientSync` for a pipeline stage: see `StepReduceScatter`."""

    last_for_step = True


class DeviceReduceScatterBetweenGathers(DeviceBackwardReduceScatter):
    """Implements `GradientSync` on a transport that also gathers weights during the pass (ZeRO stage 3).

    Both must alternate in the same way on all ranks, although a rank that lacks a gradient fills its bucket late. So a
    full buffer waits for the next gather. If the hosts meet there, they send the buckets that all have. If they have
    agreed on the order before (`GatherOrder`), a rank sends zeros for a bucket that it has not filled. At the end of
    the pass they meet, and send what any of them has left.

    Some layers, such as embeddings, gather nothing in backward. A rank at which too much waits calls a meeting and goes
    on; the others meet it again.

    Attributes:
        ready: the buckets that were waiting on all ranks at their last meeting.
        keep_promises: makes the launches that this rank has promised. Weak, since its object refers to this one.
        has_promises: whether there may be any.
    """

    sharded = ReduceScatterBetweenGathers.sharded
    _FILLED, _GATHER, _END = range(3)
    _NUM_COMPARED = 12
    _MOST_QUEUED = 1  # the stream has waited for a later gather anyway

    def __init__(self, group: Group, shards: DisjointPartition, transport: DeviceTransport | HybridTransport) -> None:
        super().__init__(group, shards, transport)
        self.ready: tuple[int, ...] = ()
        self.keep_promises: WeakMethod[Callable[[], None]] | None = None
        self.has_promises = False
        self._sent: set[int] = set()  # in this pass
        self._waiting: dict[int, int] = {}  # the lengths of the full buffers that are not sent yet, by bucket
        self._unfilled = hash(())  # stands for the buckets that some rank has not filled in the last pass

    @property
    def expected_gradients(self) -> int | None:
        """A hash of the buckets that the last pass has filled; None until this pass has its first gradient."""
        return self._unfilled if self._full or self._gradient_buffers else None

    @cached_property
    def _layout(self) -> int:
        return fingerprint("buckets", *(own.nbytes for own in self._own))

    @cached_property
    def _most_waiting(self) -> int:
        return _MOST_WAITING * max(self._lengths)

    def start(self, number: int) -> None:
        """The buffer waits for the next gather."""
        self._on_stream = stream_of(self._own[number])
        self._full.add(number)
        self._waiting[number] = self._lengths[number]
        if not self.has_promises and sum(self._waiting.values()) > self._most_waiting:
            self._meet_in_pass(self._FILLED)

    def largest(self, numbers: np.ndarray) -> np.ndarray:
        """The maximum over ranks of the 1-D integers that they compare before a gather.

        Raises DifferentCallsError if a rank does something else.
        """
        return self._meet(self._GATHER, numbers)

    def send(self, numbers: Iterable[int]) -> None:
        """Queue the reductions of these buckets. All ranks, during a pass."""
        for number in numbers:
            whole = None
            if number in self._waiting:
                del self._waiting[number]
                whole = self._gradient_buffers.pop(number, None)
            with self._on_stream():  # the gather may be that of a branch on another stream
                self._queue(number, whole, adds=number in self._sent or not self._is_new)
            self._sent.add(number)

    def _send_all(self) -> None:
        self._on_stream = nullcontext  # the current stream has waited for all streams of the pass
        keep_promises = self.keep_promises and self.keep_promises()
        if keep_promises:
            keep_promises()
        self._waiting = {
            number: length
            for number, length in enumerate(self._lengths)
            if number in self._gradient_buffers or number not in self._sent
        }
        self._meet_in_pass(self._END)
        self._sent.clear()
        self._wait_for_queued()

    def _meet_in_pass(self, occasion: int) -> None:
        try:
            with self._group.calls.purpose("exchange of gradients"):
                self._meet(occasion, np.zeros(0, np.int64))
        except DifferentCallsError as error:
            raise ModelError(
                "this rank exchanges the gradients of a backward pass, but another rank does something else: with "
                "parallel.shard=parameters all ranks must make every pass, and use the same modules in the same order. "
                "Multiply a loss that a rank does not need by 0, or use shard=gradients"
            ) from error

    def _meet(self, occasion: int, numbers: np.ndarray) -> np.ndarray:
        while True:
            header = np.zeros(5 + self._NUM_COMPARED, np.int64)
            header[occasion] = 1
            header[3 : 5 + len(numbers)] = self._layout, ~self._layout, *numbers
            is_waiting, is_full = np.zeros((2, len(self._own)), bool)
            is_waiting[[*self._waiting]] = True
            is_full[[*self._full]] = True
            message = np.concatenate([header, is_waiting, ~is_waiting, ~is_full])
            largest: np.ndarray = self._group.all_reduce(message, Op.MAX)
            any_filled, any_gather, any_end, highest, inverted_lowest = largest[:5].tolist()
            if highest != ~inverted_lowest or (any_gather and any_end):
                raise DifferentCallsError("ranks are in different passes")
            any_waiting, any_missing, any_unfilled = largest[len(header) :].reshape(3, -1)
            self.ready = _numbers_of(any_missing == 0)
            if any_filled:
                self.send(self.ready)
            elif any_end:
                self.send(_numbers_of(any_waiting))
                self._unfilled = hash(_numbers_of(any_unfilled))
            if occasion == self._FILLED or not any_filled:
                return largest[5 : 5 + len(numbers)]


def _numbers_of(marks: np.ndarray) -> tuple[int, ...]:
    return tuple(marks.nonzero()[0].tolist())
