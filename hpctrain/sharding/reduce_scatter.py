"""Reduce-scatter of gradients: each rank gets the mean for the weights that it owns (ZeRO), after or during backward.

    rank 0's gradient buffer  [ a0 | b0 | c0 ]      rank 0: a = a0 + a1 + a2
    rank 1's gradient buffer  [ a1 | b1 | c1 ]      rank 1: b = b0 + b1 + b2
    rank 2's gradient buffer  [ a2 | b2 | c2 ]      rank 2: c = c0 + c1 + c2

Bytes sent per rank: (p-1)/p of the gradients, half of what an all-reduce sends; once per step, or in every backward
pass if gradients are sent during it. 16-bit gradients are sent and summed in float32.

Rajbhandari, Rasley, Ruwase and He, "ZeRO: memory optimizations toward training trillion parameter models", SC 2020.
"""

from __future__ import annotations

import threading
from contextlib import nullcontext
from functools import cached_property
from time import monotonic
from typing import TYPE_CHECKING, Any

import numpy as np

from hpctrain.arrays.library import host_buffer, library_of, stream_of
from hpctrain.base.formatting import count
from hpctrain.collectives.calls import STABLE
from hpctrain.collectives.group import Group
from hpctrain.comm.background import limited_thread_level
from hpctrain.comm.backoff import Backoff
from hpctrain.comm.communicator import Steps, run
from hpctrain.comm.operation import Op
from hpctrain.parallel.data.gradient_sync.gradient_sync import (
    BUCKETS_IN_BACKWARD,
    BucketQueue,
    PrivateGradientBuffers,
    StatelessGradientSync,
    TemporaryBuffers,
)
from hpctrain.parallel.data.weight_partition import DisjointPartition
from hpctrain.parallel.memory import private
from hpctrain.parallel.trainable import Notes, Places
from hpctrain.sharding.gathered_weights import gather_buckets
from hpctrain.sharding.partitions import NodeShards
from hpctrain.sharding.shard_exchange import reduce_steps

if TYPE_CHECKING:
    from hpctrain.sharding.torch_bucket_memory import BucketMemory

_PATIENCE_SECONDS = 0.5  # far longer than the exchange of a bucket
_MOST_BUFFERS = 4  # maximum number in memory: one being sent, one or two full, and one being filled


class ReduceScatterGradients(PrivateGradientBuffers):
    """Implements `GradientSync`: after `finish`, the gradient buffers of a rank contain the mean for what it owns.

    This is ZeRO stage 1, section 5.1 of the paper.
    """

    def __init__(self, group: Group, shards: DisjointPartition) -> None:
        super().__init__(group)
        self._shards = shards
        self.description = f"reduce_scatter ({describe_shards(group, shards)} of the optimizer's state)"

    def finish(self, notes: Notes) -> None:
        """One reduce-scatter for each gradient buffer."""
        self._group.all_reduce(notes, Op.SUM)
        for gradient_buffer in self._gradient_buffers:
            with self._group.traffic.timed(), host_buffer(gradient_buffer) as buffer:
                run(reduce_steps(self._group.comm, self._shards, buffer))

    def finish_everywhere(self, notes: Notes) -> None:
        """Followed by an all-gather."""
        self.finish(notes)
        gather_buckets(self._group, self._shards, self._gradient_buffers)

    def add_owners(self, number: float) -> float:
        """The sum over a shard group."""
        return sum_over_shards(self._group, self._shards, number)


def sum_over_shards(group: Group, shards: DisjointPartition, number: float) -> float:
    """The same bits on every rank. All ranks."""
    return float(group.all_reduce(np.array([number]), Op.SUM, STABLE)[0]) / shards.num_groups


def describe_shards(group: Group, shards: DisjointPartition) -> str:
    """E.g. "8 shards", or "2 groups with 4 shards"."""
    if isinstance(shards, NodeShards) and shards.num_groups > 1:
        return f"{shards.num_groups} groups with {count(shards.nodes_per_group * shards.slices.num_owners, 'shard')}"
    return f"{group.size} shards"


class ShardedGradients(StatelessGradientSync):
    """Base of every `GradientSync` whose `allocate` returns this rank's own part; gradient buffers are temporary.

        backward   |  buffer of bucket 0 full  |  of bucket 1 full    |  of bucket 2 full    |  end_round()
        background        exchanges bucket 0          exchanges bucket 1     exchanges bucket 2
                          own part += mean, and the buffer is freed

    No rank stores all gradients (ZeRO stage 2, section 5.2 of the paper): a gradient buffer exists from the first
    gradient of its bucket until it has been exchanged. Ranks may fill buffers in any order, but exchange them in the
    order of their numbers.
    """

    overlaps_backward = True
    fewest_buckets = BUCKETS_IN_BACKWARD
    last_for_step = False
    sharded = "gradients and optimizer state"
    memory: BucketMemory | None = None  # for the buffers, if they take turns with gathered weights

    def __init__(self, group: Group, shards: DisjointPartition) -> None:
        super().__init__(group)
        self._shards = shards
        self._own: list[Any] = []
        self._lengths: list[int] = []
        self._gradient_buffers: dict[int, Any] = {}  # allocated buffers
        self._full: set[int] = set()  # buckets filled in this pass
        self._next = 0  # the next bucket to be sent
        self._is_new = True  # whether nothing of this step has been summed yet
        self._on_stream: Any = nullcontext  # the stream on which gradients are computed
        when = "once a step" if self.last_for_step else "in backward"
        parts = describe_shards(group, shards)
        self.description = f"reduce_scatter {when} ({parts} of {self.sharded})"

    @property
    def temporary_buffers(self) -> TemporaryBuffers:
        """This object."""
        return self

    def allocate(self, like: Any, length: int, places: Places = ()) -> Any:
        """The mean for the part that this rank owns, with the dtype of `like`."""
        owned = self._shards.owned(length, like.itemsize)
        self._own.append(private(like, owned.stop - owned.start))
        self._lengths.append(length)
        return self._own[-1]

    def open(self, number: int, like: Any, *, zeros: bool = True) -> Any:
        """The gradient buffer for the whole bucket; a new one may contain `zeros`, and has the dtype of `like`."""
        if number not in self._gradient_buffers:
            length = self._lengths[number]
            if zeros:
                buffer = private(like, length)
            elif self.memory:
                buffer = self.memory.empty(length, dtype=like.dtype, device=like.device)
            else:
                buffer = library_of(like).empty(like, length)
            self._gradient_buffers[number] = buffer
        return self._gradient_buffers[number]

    def end_round(self) -> None:
        """Afterwards all gradients of this pass have been summed; missing ones count as 0. All ranks."""
        if not self.last_for_step:
            self._complete()

    def finish(self, notes: Notes) -> None:
        """Complete the means, and prepare for the next step."""
        if self.last_for_step:
            self._complete()
        self._group.all_reduce(notes, Op.SUM)
        self._is_new = True

    def add_owners(self, number: float) -> float:
        """The sum over a shard group."""
        return sum_over_shards(self._group, self._shards, number)

    def _num_ready(self) -> int:
        """So many of the first buckets are full on this rank."""
        number = self._next
        while number in self._full:
            number += 1
        return number

    def _complete(self) -> None:
        self._send_all()
        self._full.clear()
        self._next = 0
        self._is_new = False

    def _send_all(self) -> None:
        """Send the remaining buffers, and wait for all."""
        raise NotImplementedError


class BackwardReduceScatter(ShardedGradients):
    """Implements `GradientSync` over MPI, with the background worker.

    The number of buffers is limited, so backward may have to wait, but only if the next buffer is full on this rank. So
    the rank that still has to fill it continues, and there is no deadlock.

    With `layers_meet`, that rank may instead wait for this one in a synchronised BatchNorm, if it lacks a gradient. So
    after a long wait, this rank takes more buffers for the rest of the pass.
    """

    def __init__(self, group: Group, shards: DisjointPartition, *, layers_meet: bool = False) -> None:
        super().__init__(group, shards)
        self._patience = _PATIENCE_SECONDS if layers_meet else threading.TIMEOUT_MAX / 2
        self._is_limited = True
        self._channel = group.nodes.channel()
        self._broken = False
        self._changed = threading.Condition()

    @cached_property
    def _queue(self) -> BucketQueue:
        return BucketQueue(self._group.worker, self._exchange, 1)

    def open(self, number: int, like: Any, *, zeros: bool = True) -> Any:
        """Waits until there is room for it."""
        with self._changed:
            if self._is_limited and not self.last_for_step and self._has_no_room():
                deadline = monotonic() + self._patience
                with self._group.calls.piece("room for gradients"):
                    if limited_thread_level():  # no thread makes room, but this wait does
                        Backoff().until(lambda: not self._has_no_room() or monotonic() > deadline)
                    seconds_left = max(deadline - monotonic(), 0)
                    self._is_limited = self._changed.wait_for(lambda: not self._has_no_room(), seconds_left)
        return super().open(number, like, zeros=zeros)

    def _has_no_room(self) -> bool:
        return len(self._gradient_buffers) >= _MOST_BUFFERS and self._next in self._full and not self._broken

    def start(self, number: int) -> None:
        """Queue the buffer: it is sent after the earlier ones."""
        self._on_stream = stream_of(self._own[number])
        with self._changed:
            self._full.add(number)
        self._queue.fill(number, len(self._own))

    def _send_all(self) -> None:
        self._is_limited = True
        for own in self._own[:1]:
            self._on_stream = stream_of(own)
        with self._group.traffic.timed():
            self._queue.finish(len(self._own))
        del self._queue  # a cycle, which would keep the gradients of a deleted model

    def _exchange(self, number: int, _: int) -> Steps[None]:
        """Reduce a gradient buffer to its owners. In the background."""
        try:
            yield from self._reduce(number)
        except BaseException:
            self._broken = True
            raise
        finally:
            with self._changed:
                self._gradient_buffers.pop(number, None)
                self._next = number + 1
                self._changed.notify_all()

    def _reduce(self, number: int) -> Steps[None]:
        own, length = self._own[number], self._lengths[number]
        with self._on_stream():
            gradient_buffer = self._gradient_buffers.get(number)
            if gradient_buffer is None:
                gradient_buffer = private(own, length)  # this rank has computed no gradient for it
            library = library_of(gradient_buffer)
            view = library.view(gradient_buffer)
            buffer = library.to_host(gradient_buffer) if view is None else view
        mean = yield from reduce_steps(self._channel, self._shards, buffer)
        with self._on_stream(), host_buffer(own) as kept:
            if self._is_new:
                kept[...] = mean
            else:
                kept += mean


class ReduceScatterBetweenGathers(BackwardReduceScatter):
    """Implements `GradientSync` for ranks that also meet during the pass, to gather weights (ZeRO stage 3).

    A rank that lacks a gradient fills its bucket only after the last gather. So backward waits for room only if all
    ranks had filled the next buffer when they last met.
    """

    sharded = "weights, gradients and optimizer state"
    _num_ready_everywhere = 0

    def largest(self, numbers: np.ndarray) -> np.ndarray:
        """The maximum over ranks of the 1-D integers that they compare before a gather."""
        largest: np.ndarray = self._group.all_reduce(np.append(numbers, ~self._num_ready()), Op.MAX)
        self._num_ready_everywhere = ~int(largest[-1])
        return largest[:-1]

    def _has_no_room(self) -> bool:
        return self._next < self._num_ready_everywhere and super()._has_no_room()

    def _send_all(self) -> None:
        self._num_ready_everywhere = 0
        super()._send_all()


class StepReduceScatter(BackwardReduceScatter):
    """Implements `GradientSync` for a pipeline stage: gradients of all its passes are summed, and sent once per step.

        passes       |  micro-batch 0  |  1  |  2  |  last one: bucket 0 full  |  bucket 1 full     |  finish()
        background                                                exchanges bucket 0    exchanges bucket 1

    A stage makes many passes with few samples, too short to send all gradients in each. So it stores all gradients
    until the last pass, and then only its own part.
    """

    last_for_step = True
