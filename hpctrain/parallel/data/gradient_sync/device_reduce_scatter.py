"""Reduce-scatter of gradients by a transport: they stay on their device, and no host waits for its GPU.

Buckets are padded to equal parts, and start in the order of their numbers. 16-bit gradients are summed in float32.
"""

from __future__ import annotations

from collections import deque
from typing import Any

import numpy as np

from hpctrain.arrays.library import device_arrays_of, namespace_of
from hpctrain.collectives.agreement import DifferentCallsError, fingerprint
from hpctrain.collectives.device.operations import Queued
from hpctrain.collectives.device.transport import DeviceTransport
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.errors import ModelError
from hpctrain.layout.blocks import block
from hpctrain.parallel.data.gradient_sync.all_reduce import DeviceAllReduce
from hpctrain.parallel.data.gradient_sync.reduce_scatter import ShardedGradients, describe_shards, sum_over_shards
from hpctrain.parallel.data.hybrid_transport import HybridTransport
from hpctrain.parallel.data.weight_partition import DisjointPartition
from hpctrain.parallel.memory import private

_MOST_QUEUED = 2  # temporary buffers: one being sent, and the next one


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

    return Queued(transport.reduce_scatter(mean, summed, Op.MEAN), whole, keep)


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

    def _start(self, whole: Any) -> Queued[Any]:
        if self.read_gradients:
            return super()._start(whole)
        return _reduce_scatter(self._scatters, whole, whole[self._shards.owned(len(whole), whole.itemsize)])


class DeviceBackwardReduceScatter(ShardedGradients):
    """Implements `GradientSync` with temporary buffers (ZeRO stage 2).

    A buffer is freed once the stream has been told to wait for it, two buckets later. So memory is bounded however far
    the host runs ahead, and kernels that use it again come after the exchange.
    """

    def __init__(self, group: Group, shards: DisjointPartition, transport: DeviceTransport | HybridTransport) -> None:
        super().__init__(group, shards)
        self._transport = transport
        self._queued: deque[Queued[None]] = deque()

    def start(self, number: int) -> None:
        """Queue the buffer, once the earlier ones are full too."""
        self._full.add(number)
        self._send(self._num_ready())

    def _send(self, stop: int) -> None:
        for number in range(self._next, stop):
            own, whole = self._own[number], self._gradient_buffers.pop(number, None)
            if whole is None:
                whole = private(own, self._lengths[number])  # this rank has computed no gradient for it
            self._queued.append(_reduce_scatter(self._transport, whole, own, adds=not self._is_new))
            self._next = number + 1
            if len(self._queued) > _MOST_QUEUED and not self.last_for_step:  # a stage has all its buffers anyway
                self._queued.popleft().run()

    def _send_all(self) -> None:
        self._send(len(self._own))
        while self._queued:
            self._queued.popleft().run()


class DeviceStepReduceScatter(DeviceBackwardReduceScatter):
    """Implements `GradientSync` for a pipeline stage: see `StepReduceScatter`."""

    last_for_step = True


class DeviceReduceScatterBetweenGathers(DeviceBackwardReduceScatter):
    """Implements `GradientSync` on a transport that also gathers weights during the pass (ZeRO stage 3).

    Both must alternate in the same way on all ranks, although a rank that lacks a gradient fills its bucket late. So
    hosts meet at each full bucket, gather and end of a pass, and send the buckets that all have. A rank that has only
    filled a bucket goes on; the others meet it again.
    """

    _FILLED, _GATHER, _END = range(3)
    _NUM_COMPARED = 10

    def start(self, number: int) -> None:
        """All ranks meet, wherever they are in the pass."""
        self._full.add(number)
        self._meet_in_pass(self._FILLED)

    def largest(self, numbers: np.ndarray) -> np.ndarray:
        """The maximum over ranks of the 1-D integers that they compare before a gather.

        Raises DifferentCallsError if a rank does something else.
        """
        return self._meet(self._GATHER, numbers)

    def _send_all(self) -> None:
        self._full.update(range(len(self._own)))
        self._meet_in_pass(self._END)
        super()._send_all()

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
        model = fingerprint("buckets", *(own.nbytes for own in self._own))
        own = np.zeros(6 + self._NUM_COMPARED, np.int64)
        own[occasion], own[3:6], own[6 : 6 + len(numbers)] = 1, (~self._num_ready(), model, ~model), numbers
        while True:
            largest: np.ndarray = self._group.all_reduce(own.copy(), Op.MAX)
            any_filled, any_gather, any_end, inverted_ready, highest, inverted_lowest = largest[:6].tolist()
            if highest != ~inverted_lowest or (any_gather and any_end):
                raise DifferentCallsError("ranks are in different passes")
            self._send(~inverted_ready)
            if occasion == self._FILLED or not any_filled:
                return largest[6 : 6 + len(numbers)]
