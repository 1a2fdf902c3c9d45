"""Messages between pipeline stages: activations forward, their gradients backward.

Samples are on the first axis, and every stage knows their number in each micro-batch. The sender sends the dtype, the
lengths of the other axes and their order in memory once, before the first array of each chunk and direction. If the
inputs of the model get another shape, for example longer texts, it does so again.

Stages on one node copy arrays through shared memory. Between nodes the background worker sends them while both sides
compute.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

import numpy as np

from hpctrain.arrays.library import bits_of, dtype_name, host_buffer, on_host
from hpctrain.arrays.memory_order import axes_in_memory, laid_out, transposed
from hpctrain.collectives.group import Group
from hpctrain.comm.node_messages import NodeMessages
from hpctrain.errors import ModelError, SharedMemoryError
from hpctrain.schedules.instructions import Activation, Data
from hpctrain.schedules.lower import tag_of, tag_of_kind

_HEADER = np.dtype([("dtype", "S16"), ("num_axes", np.int64), ("lengths", np.int64, 8), ("order", np.int64, 8)])

Empty = Callable[[tuple[int, ...], str], Any]
"""Allocates an array, given its shape and the name of its dtype, in the library and on the device of the model."""


class Arrival(Protocol):
    """An array that is being received."""

    def wait(self) -> Any:
        """Wait for the array."""


@dataclass(frozen=True)
class Kind:
    """Common properties of all arrays of a chunk and direction.

    Attributes:
        dtype: its name.
        lengths: of all axes except the first.
        order: of all axes in memory, the slowest first.
    """

    dtype: str
    lengths: tuple[int, ...]
    order: tuple[int, ...]

    @classmethod
    def of(cls, array: Any) -> Kind:
        """The kind of a first array."""
        return cls(dtype_name(array.dtype), tuple(array.shape[1:]), axes_in_memory(array))

    @classmethod
    def decode(cls, header: np.ndarray) -> Kind:
        """The inverse of `encode`."""
        dtype, num_axes, lengths, order = header[0]
        return cls(dtype.decode(), tuple(lengths[: num_axes - 1].tolist()), tuple(order[:num_axes].tolist()))

    def encode(self) -> np.ndarray:
        """The bytes of a message."""
        header = np.zeros(1, _HEADER)
        header["dtype"], header["num_axes"] = self.dtype.encode(), len(self.order)
        header["lengths"][0, : len(self.lengths)], header["order"][0, : len(self.order)] = self.lengths, self.order
        return header

    def __str__(self) -> str:
        return f"{self.dtype} ({', '.join(['n', *map(str, self.lengths)])})"


class StageMessages:
    """The messages of one stage, over the group of the pipeline axis.

    Attributes:
        is_under_way: whether a step has begun and not finished. After an exception some of its messages may be left.
        at_finish: is called once, by the next `finish`.
    """

    at_finish: Callable[[], None] | None = None

    def __init__(self, group: Group) -> None:
        """All ranks of the group."""
        self._traffic = group.traffic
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

    def begin(self, inputs: int | None) -> None:
        """Start a step of a loop, whose activations may have another shape or dtype than in the last one.

        `inputs`: a number that identifies the kind of the inputs of the model, the same on all stages. None: each
        micro-batch has its own, as sequences that are padded to their longest.
        """
        self._kinds = {} if inputs is None else self._kinds_for.setdefault(inputs, {})
        self._is_ragged, self.is_under_way = inputs is None, True

    def _slot(self, data: Data) -> tuple[int, int]:
        """The same for all arrays that must be of one kind."""
        return tag_of_kind(data), data.micro_batch if self._is_ragged else 0

    def send(self, data: Data, array: Any, num_samples: int, peer: int) -> None:
        """Send an array with this number of samples to the stage `peer`; it must not be changed before `finish`.

        Raises ModelError for an array of another kind than earlier ones, or with another number of samples.
        """
        if tuple(array.shape[:1]) != (num_samples,):
            raise ModelError(
                f"a pipeline needs activations with samples on the first axis: part {data.chunk} of the model "
                f"returned {tuple(array.shape)} for {num_samples} samples. Use another parallel.cut"
            )
        kind = self._announced_kind(data, array, peer)
        self._start_send(bits_of(laid_out(array, kind.order)), peer, tag_of(data))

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
        name = "activations" if isinstance(data, Activation) else "gradients"
        words = (
            f"wait for the {name} of chunk {data.chunk}, micro-batch {data.micro_batch}, "
            f"from rank {self._group.calls.world_ranks[peer]}"
        )
        return _Recorded(array, partial(self._group.calls.purpose, words))

    def finish(self) -> None:
        """Wait until all messages have been sent: the next step may reuse their memory."""
        for departure in self._departures:
            departure.wait()
        self._departures.clear()
        if self._on_node:
            self._on_node.finish()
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
        kind = self._kinds[self._slot(data)]
        shape = num_samples, *kind.lengths
        array = empty(tuple(shape[axis] for axis in kind.order), kind.dtype)
        wait = self._start_recv(bits_of(array), peer, tag_of(data))
        return lambda: (wait(), transposed(array, np.argsort(kind.order).tolist()))[1]

    def _first(self, data: Data, num_samples: int, peer: int, empty: Empty) -> Any:
        tag = tag_of_kind(data)
        if self._slot(data) not in self._kinds:
            header = np.zeros(1, _HEADER)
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


class _Recorded:
    """Implements `Arrival`: a wait that the stall watch can describe in the terms of the schedule."""

    def __init__(self, wait: Callable[[], Any], record: Callable[[], AbstractContextManager[object]]) -> None:
        self._wait = wait
        self._record = record

    def wait(self) -> Any:
        """Only the first call waits."""
        with self._record():
            return self._wait()
