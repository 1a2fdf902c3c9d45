"""Messages between pipeline stages: activations forward, their gradients backward.

Samples are on the first axis, and every stage knows their number in each micro-batch. The sender sends the dtype, the
lengths of the other axes and their order in memory once, before the first array of each chunk and direction. If the
inputs of the model get another shape, for example longer texts, it does so again.

Stages on one node copy arrays through shared memory. Between nodes the background worker sends them while both sides
compute. Arrays that a transport carries take neither way: see `device_messages.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import Any

import numpy as np

from hpctrain.arrays.library import bits_of, host_buffer, namespace_of, on_host
from hpctrain.arrays.memory_order import laid_out
from hpctrain.collectives.group import Group
from hpctrain.comm.node_messages import NodeMessages
from hpctrain.errors import ModelError, SharedMemoryError
from hpctrain.layout.schedules.instructions import Activation, Compute, Data, Exchange, Gradient, Instruction
from hpctrain.layout.schedules.lower import tag_of, tag_of_kind
from hpctrain.layout.schedules.placement import Placement
from hpctrain.layout.schedules.schedule import Schedule
from hpctrain.parallel.messages.device_messages import DeviceMessages
from hpctrain.parallel.messages.payload import KIND, Arrival, Empty, Kind, NoGradient

_NO_GRADIENT = b"\xfd" + b"\xff" * 15
"""The first element of a message that stands for a `NoGradient`: a NaN that no computation makes."""


class StageMessages:
    """The messages of one stage, over the group of the pipeline axis.

    Attributes:
        is_under_way: whether a step has begun and not finished. After an exception some of its messages may be left.
        at_start, at_finish: is called once, by the next `start` or `finish`.
        on_device: after `connect`, if arrays stay on their devices.
    """

    at_start: Callable[[Empty], None] | None = None
    at_finish: Callable[[], None] | None = None
    on_device: DeviceMessages | None = None

    def __init__(self, group: Group) -> None:
        """All ranks of the group."""
        self._pipeline, self._traffic = group, group.traffic
        self._is_connected = False
        # A group of its own: messages that an exception has left there are never taken for those of another model.
        self._group = group.split(0, group.rank)
        self.is_under_way = False
        self._kinds: dict[tuple[int, int], Kind] = {}  # by `_slot`
        self._is_ragged = False
        self._kinds_for = {0: self._kinds}  # by the kind of the inputs
        self._departures: list[Any] = []
        self._on_node: NodeMessages | None = None
        with suppress(SharedMemoryError):  # ranks in separate containers use MPI
            self._on_node = NodeMessages(self._group.comm, self._group.node_comm)

    def connect(self, empty: Empty, placement: Placement, micro_batches: int, program: Sequence[Instruction]) -> None:
        """Choose the way of the arrays that `empty` makes, once. `program`: of this stage in a step. All ranks."""
        if self._is_connected:
            return
        comm, like = self._group.comm, empty((0,), "float32")
        if all(comm.gather_objects(self._pipeline.may_transport(like))) and (
            transport := self._pipeline.transport(like)
        ):
            programs = comm.gather_objects(tuple(x for x in program if isinstance(x, Compute)))
            self.on_device = DeviceMessages(comm, transport, Schedule(placement, micro_batches, tuple(programs)))
        self._is_connected = True

    def begin(self, inputs: int | None) -> None:
        """Start a step of a loop, whose activations may have another shape or dtype than in the last one.

        `inputs`: a number that identifies the kind of the inputs of the model, the same on all stages. None: each
        micro-batch has its own, as sequences that are padded to their longest.
        """
        self._kinds = {} if inputs is None else self._kinds_for.setdefault(inputs, {})
        self._is_ragged, self.is_under_way = inputs is None, True

    def start(self, empty: Empty) -> None:
        """Called before the first instruction of a step, when this stage has its weights."""
        if at_start := self.at_start:
            self.at_start = None
            at_start(empty)

    def _slot(self, data: Data) -> tuple[int, int]:
        """The same for all arrays that must be of one kind."""
        return tag_of_kind(data), data.micro_batch if self._is_ragged else 0

    def send(self, data: Data, array: Any, num_samples: int, peer: int) -> None:
        """Send an array with this number of samples to the stage `peer`; it must not be changed before `finish`.

        Raises ModelError for an array of another kind than earlier ones, or with another number of samples.
        """
        is_missing = isinstance(array, NoGradient)
        if is_missing:
            array = namespace_of(array.like).zeros_like(array.like)
        _check_samples(data, array, num_samples)
        memory = laid_out(array, self._announced_kind(data, array, peer).order)
        if is_missing:
            with host_buffer(bits_of(memory).reshape(-1)[:1]) as first:
                first.view(np.uint8)[:] = [*_NO_GRADIENT[: first.nbytes]]
        self._start_send(bits_of(memory), peer, tag_of(data))

    def exchange(self, exchange: Exchange, array: Any, num_samples: int, empty: Empty) -> Arrival:
        """`send` and `receive` in one, with `on_device`. `array`: None if nothing is sent."""
        data, peer, calls = exchange.received or exchange.sent, exchange.peer, self._group.calls
        assert self.on_device
        assert data
        if exchange.sent and array is not None and not isinstance(array, NoGradient):
            _check_samples(exchange.sent, array, num_samples)
        verb, way = ("wait for", "from") if exchange.received else ("send", "to")
        with calls.piece(f"{verb} {_describe(data)}, {way} rank {calls.world_ranks[peer]}"):
            return self.on_device.exchange(peer, array, empty)

    def cancel(self, data: Data, peer: int) -> None:
        """Send a message instead of an array: if the stage `peer` waits for the array, it raises CommunicationError."""
        is_announced = self._slot(data) in self._kinds
        tag = tag_of(data) if is_announced else tag_of_kind(data)
        if way := self._way_to(peer):
            way.cancel(peer, tag)
        else:
            self._group.send_async(np.empty(0, np.uint8), peer, tag)  # unlike any array that is awaited

    def receive(self, data: Data, num_samples: int, peer: int, empty: Empty) -> Arrival:
        """Start to receive an array with this number of samples; for the first of its kind, when it is waited for."""
        array = (
            self._begin(data, num_samples, peer, empty)
            if self._slot(data) in self._kinds
            else partial(self._first, data, num_samples, peer, empty)
        )
        purpose = f"wait for {_describe(data)}, from rank {self._group.calls.world_ranks[peer]}"
        return _Recorded(array, partial(self._group.calls.purpose, purpose))

    def finish(self) -> None:
        """Wait until all messages have been sent: the next step may reuse their memory."""
        for departure in self._departures:
            departure.wait()
        self._departures.clear()
        if self._on_node:
            self._on_node.finish()
        if self.on_device:
            self.on_device.finish()
        if at_finish := self.at_finish:
            self.at_finish = None
            at_finish()
        self.is_under_way = False

    def close(self) -> None:
        """Release memory and communicators, after the other stages have received all. All ranks."""
        if self._on_node:
            self._on_node.close()
        self._group.close()

    def _way_to(self, peer: int) -> NodeMessages | None:
        """Shared memory, or None."""
        nodes = self._group.topology.nodes
        return self._on_node if nodes[peer] == nodes[self._group.rank] else None

    def _start_send(self, array: Any, peer: int, tag: int) -> None:
        if way := self._way_to(peer):
            with self._group.calls.message("send", array, peer):
                way.send(on_host(array), peer, tag)
            self._traffic.bytes_sent += array.nbytes
        else:
            self._departures.append(self._group.send_async(array, peer, tag))

    def _start_recv(self, array: Any, peer: int, tag: int) -> Callable[[], object]:
        """Returns a function that waits until the array is filled."""
        way = self._way_to(peer)
        if way is None:
            return self._group.recv_async(array, peer, tag).wait

        def recv() -> None:
            with self._group.calls.message("recv", array, peer), host_buffer(array) as buffer:
                way.recv(buffer, peer, tag)

        return recv

    def _begin(self, data: Data, num_samples: int, peer: int, empty: Empty) -> Callable[[], Any]:
        """Returns a function that waits for the array."""
        memory, array = self._kinds[self._slot(data)].allocate(num_samples, empty)
        bits = bits_of(memory)
        wait = self._start_recv(bits, peer, tag_of(data))

        def arrived() -> Any:
            wait()
            first = on_host(bits.reshape(-1)[:1]).tobytes() if isinstance(data, Gradient) else b""
            return None if len(first) > 1 and _NO_GRADIENT.startswith(first) else array

        return arrived

    def _first(self, data: Data, num_samples: int, peer: int, empty: Empty) -> Any:
        tag = tag_of_kind(data)
        if self._slot(data) not in self._kinds:
            header = np.zeros(1, KIND)
            self._start_recv(header.view(np.uint8), peer, tag)()
            self._kinds[self._slot(data)] = Kind.decode(header)
        return self._begin(data, num_samples, peer, empty)()

    def _announced_kind(self, data: Data, array: Any, peer: int) -> Kind:
        """Send the kind once; later arrays must have the same, because the receiver allocates its arrays
        accordingly.
        """
        tag, kind = tag_of_kind(data), Kind.of(array)
        if self._slot(data) not in self._kinds:
            self._start_send(kind.encode().view(np.uint8), peer, tag)
            self._kinds[self._slot(data)] = kind
        announced = self._kinds[self._slot(data)]
        if (announced.dtype, announced.lengths) != (kind.dtype, kind.lengths):
            raise ModelError(
                f"part {data.chunk} of the model first returned {announced}, and now {kind}, for inputs of the same "
                "shape: a pipeline needs activations whose shape only depends on that of the inputs"
            )
        return announced


def _check_samples(data: Data, array: Any, num_samples: int) -> None:
    if tuple(array.shape[:1]) != (num_samples,):
        raise ModelError(
            f"a pipeline needs activations with samples on the first axis: part {data.chunk} of the model "
            f"returned {tuple(array.shape)} for {num_samples} samples. Use another parallel.cut"
        )


def _describe(data: Data) -> str:
    name = "activations" if isinstance(data, Activation) else "gradients"
    return f"the {name} of chunk {data.chunk}, micro-batch {data.micro_batch}"


class _Recorded:
    """Implements `Arrival`: a wait that the stall watch can describe in the terms of the schedule."""

    def __init__(self, wait: Callable[[], Any], record: Callable[[], AbstractContextManager[object]]) -> None:
        self._wait = wait
        self._record = record

    def wait(self) -> Any:
        """Only the first call waits."""
        with self._record():
            return self._wait()
