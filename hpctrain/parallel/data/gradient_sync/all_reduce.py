"""All-reduce of gradients: every rank gets the mean, and updates all weights itself.

Bytes sent per rank and step: 2 (p-1)/p of the gradients, with the ring or the library's best algorithm. Each of N nodes
sends 2 (N-1)/N of the gradients to others.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

import numpy as np

from hpctrain.arrays.library import host_buffer, namespace_of
from hpctrain.collectives import by_size
from hpctrain.collectives.all_reduce import choose
from hpctrain.collectives.calls import STABLE
from hpctrain.collectives.device import operations
from hpctrain.collectives.device.transport import DeviceTransport
from hpctrain.collectives.group import Group
from hpctrain.comm.communicator import Steps
from hpctrain.comm.operation import Op
from hpctrain.layout.blocks import block
from hpctrain.parallel.data.gradient_sync.device_bucket_queue import DeviceBucketQueue
from hpctrain.parallel.data.gradient_sync.gradient_sync import (
    BUCKETS_IN_BACKWARD,
    BUCKETS_ON_DEVICE,
    NUM_CHANNELS,
    POLL_SECONDS,
    BucketQueue,
    PrivateGradientBuffers,
)
from hpctrain.parallel.data.weight_partition import NodeSlices
from hpctrain.parallel.memory import private
from hpctrain.parallel.trainable import Notes


class AllReduceGradients(PrivateGradientBuffers):
    """Implements `GradientSync`: one all-reduce for each gradient buffer, in the order in which backward fills them."""

    def __init__(self, group: Group, algorithm: str) -> None:
        super().__init__(group)
        self._algorithm = algorithm
        choose(algorithm, 0, group.nodes, group.thresholds)  # an unknown name is refused here, not in the first step
        self.way = "round a ring, after backward" if algorithm == "ring" else "by an all-reduce after backward"

    @property
    def description(self) -> str:
        """The algorithm, and for arrays on a GPU the path; in that case all ranks must call."""
        path = self._group.describe_path(self._gradient_buffers[0]) if self._gradient_buffers else "host"
        return f"all_reduce ({self._algorithm})" if path == "host" else f"all_reduce ({path.partition(';')[0]})"

    def finish(self, notes: Notes) -> None:
        """Average every gradient buffer over all ranks."""
        self._group.all_reduce(notes, Op.SUM)
        algorithm = STABLE if self._algorithm == "auto" else self._algorithm
        for gradient_buffer in self._gradient_buffers:
            self._group.all_reduce(gradient_buffer, Op.MEAN, algorithm)


class DeviceAllReduce(PrivateGradientBuffers):
    """Implements `GradientSync` with a transport: buffers are averaged during backward, and stay on their device.

    16-bit gradients are sent and summed in float32, and the mean is rounded once.
    """

    overlaps_backward = True
    fewest_buckets = BUCKETS_ON_DEVICE
    way = "from device to device, during backward"

    def __init__(self, group: Group, transport: DeviceTransport) -> None:
        super().__init__(group)
        self._transport = transport
        self._queue = self.device_queue = DeviceBucketQueue(group, self._start_bucket, self._start_zeros)
        self._waits: deque[Callable[[], object]] = deque()
        self._stream: Any = None
        self._shares: dict[int, Any] = {}  # of the buckets that are late on this rank
        self.description = f"all_reduce ({transport.description})"

    def start(self, number: int) -> None:
        """Add the buffer to the queue."""
        self._queue.fill(number)

    def wait_for_started(self) -> None:
        """The host goes on."""
        while self._waits:
            self._waits.popleft()()

    def finish(self, notes: Notes) -> None:
        """All buffers start before the hosts meet, and the stream only waits if they have made the same call."""
        self._queue.start_all()
        sums = self._group.all_reduce(np.append(notes, len(self._queue.late)), Op.SUM)
        notes[:] = sums[:-1]
        repeated = self._queue.end_pass(any_late=sums[-1] > 0)
        self.wait_for_started()
        for number in repeated:
            self._repeat(number)

    def _average(self, whole: Any) -> Callable[[], object]:
        """Launch the mean of a buffer, and return a function that lets the stream wait for it."""
        if whole.itemsize > 2 or not getattr(whole, "is_cuda", False):
            return self._start(whole)
        # Another stream waits at once, so that the float32 copies of all buckets take turns in the same memory.
        cuda = namespace_of(whole).cuda
        stream = self._stream = self._stream or cuda.Stream(whole.device)
        stream.wait_stream(cuda.current_stream(whole.device))
        whole.record_stream(stream)  # the model may be deleted before its step
        with cuda.stream(stream):
            self._start(whole)()
        return lambda: cuda.current_stream(whole.device).wait_stream(stream)

    def _start(self, whole: Any) -> Callable[[], object]:
        if whole.itemsize > 2:
            return self._transport.all_reduce(whole, Op.MEAN).wait
        return operations.all_reduce(self._transport, whole, Op.MEAN).run

    def _part(self, whole: Any) -> tuple[slice, int]:
        """Return a part of a buffer whose mean this rank gets, and the number of such parts."""
        return block(len(whole), self._group.size, self._group.rank), self._group.size

    def _start_bucket(self, number: int) -> None:
        self._waits.append(self._average(self._gradient_buffers[number]))

    def _start_zeros(self, number: int) -> None:
        buffer = self._gradient_buffers[number]
        mean = private(buffer, len(buffer))
        self._average(mean)()
        part, num_parts = self._part(buffer)
        self._shares[number] = mean[part] * num_parts

    def _repeat(self, number: int) -> None:
        """Average the gradients of the late ranks. Each rank adds a share of the first mean, which so is kept."""
        buffer = self._gradient_buffers[number]
        part, num_parts = self._part(buffer)
        if number not in self._shares:
            self._shares[number] = buffer[part] * num_parts
            buffer[...] = 0
        buffer[part] += self._shares.pop(number)
        self._average(buffer)()


class BackwardAllReduce(PrivateGradientBuffers):
    """Implements `GradientSync` for several nodes and buffers in host memory: they are averaged during backward.

        node A  rank 0: a     rank 1: b       each rank sums its slice over the node ...
                   │             │
        node B  rank 2: a     rank 3: b       ... all-reduces it with the owners of that slice elsewhere,
                                              and sends the mean to the others of its node

    Gradient buffers are private, so the ranks of a node send messages too. 16-bit gradients are sent and summed in
    float32, and the mean is rounded once.
    """

    overlaps_backward = True
    fewest_buckets = BUCKETS_IN_BACKWARD
    way = "by messages, during backward"

    def __init__(self, group: Group) -> None:
        super().__init__(group)
        self._slices = NodeSlices(group.local_rank, group.local_size, group.nodes.num_leaders)
        self._queue = BucketQueue(group.worker, self._exchange, NUM_CHANNELS, POLL_SECONDS)
        self._channels = [(group.nodes.channel_on_node(), group.nodes.channel_across()) for _ in range(NUM_CHANNELS)]
        self.description = "all_reduce (auto, during backward)"

    def start(self, number: int) -> None:
        """Add the buffer to the queue."""
        self._queue.fill(number, len(self._gradient_buffers))

    def finish(self, notes: Notes) -> None:
        """Sum the notes while buffers are sent; start the remaining ones, and wait for all."""
        self._group.all_reduce(notes, Op.SUM)
        with self._group.traffic.timed():
            self._queue.finish(len(self._gradient_buffers))

    def _exchange(self, number: int, channel: int) -> Steps[None]:
        """Average a buffer over all ranks, in place. In the background."""
        on_node, across = self._channels[channel]
        with host_buffer(self._gradient_buffers[number]) as buffer:
            starts, mine = self._slices.starts(buffer.size, buffer.itemsize), buffer[self._slices.of(buffer)]
            yield from by_size.reduce_scatter_steps(on_node, buffer, starts, Op.SUM)
            yield from by_size.all_reduce_steps(across, mine, Op.SUM)
            Op.MEAN.finish(mine, self._group.size)
            yield from by_size.all_gather_steps(on_node, buffer, starts)
