"""Exchange with the previous and the next rank: borders (halos) of arrays that are divided by rows.

On a node they are copied through shared memory, so a rank does not wait for its neighbour to receive them. Between
nodes MPI sends them while both sides compute. Arrays on GPUs go to both neighbours in one exchange of NCCL.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from hpctrain.arrays.library import bits_of, dtype_name, host_buffer, namespace_of, on_host
from hpctrain.arrays.parts import new_array
from hpctrain.base.cached import cached_without_lock
from hpctrain.collectives.agreement import fingerprint
from hpctrain.collectives.device.transport import DeviceTransport
from hpctrain.collectives.group import Group
from hpctrain.comm.node_messages import NodeMessages
from hpctrain.errors import SharedMemoryError

Pair = tuple[Any | None, Any | None]
"""For the previous and the next rank."""


class Neighbours:
    """The exchange of one rank. The first rank has no previous one, the last no next one."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._arriving: tuple[Callable[[], Any] | None, ...] = None, None

    @cached_without_lock
    def _on_node(self) -> NodeMessages | None:
        """Created for the first arrays, with its own channel, where an exception may leave messages. All ranks."""
        with suppress(SharedMemoryError):  # ranks in separate containers use MPI
            return NodeMessages(self._group.nodes.channel(), self._group.node_comm)
        return None

    def swap(self, before: Any | None, after: Any | None, *, compare: bool = True) -> Callable[[], Pair]:
        """Send an array to each neighbour, and return a function that waits for theirs. All ranks, in the same order.

        The array received from a neighbour has the shape and dtype of the array sent to it; None if there is no
        neighbour. Arrays may be of any library, and may be changed immediately; received ones are new.

        If an exception comes before the wait, the next exchange receives these arrays first, and drops them.
        `compare`: hosts check that all make this call, with borders of one size, before a transport gets it.
        """
        if before is None and after is None:  # no other rank
            return lambda: (None, None)
        self._wait()
        like = after if before is None else before
        if transport := self._transport(like, compare=compare):
            self._queue(transport, before, after)
            return self._wait
        if self._on_node:
            self._on_node.finish()  # messages that arrived long ago
        self._arriving = tuple(
            None if array is None else self._exchange(array, self._group.rank + step)
            for array, step in ((before, -1), (after, 1))
        )
        return self._wait

    def _transport(self, like: Any, *, compare: bool) -> DeviceTransport | None:
        if compare and self._group.may_transport(like):
            with self._group.calls.collective("halo exchange", like):
                self._group.nodes.group_barrier(fingerprint(f"halo of {dtype_name(like.dtype)}", like.nbytes))
        return self._group.transport(like)

    def _queue(self, transport: DeviceTransport, before: Any | None, after: Any | None) -> None:
        borders = {transport.rank - 1: before, transport.rank + 1: after}
        sends = [
            (namespace_of(array).concatenate([array.reshape(-1)]), peer)
            for peer, array in borders.items()
            if array is not None
        ]
        halos = {peer: new_array(array, array.shape) for peer, array in borders.items() if array is not None}
        work = transport.exchange(sends, [(halo, peer) for peer, halo in halos.items()])

        def wait(peer: int) -> Any:
            work.wait()
            return halos.get(peer)

        self._arriving = tuple(partial(wait, peer) for peer in borders)

    def _wait(self) -> Pair:
        """The arrays of the last exchange, once."""
        arriving, self._arriving = self._arriving, (None, None)
        first, last = (None if its is None else its() for its in arriving)
        return first, last

    def _exchange(self, array: Any, peer: int) -> Callable[[], Any]:
        """Returns a function that waits for the array of `peer`."""
        received = new_array(array, array.shape)
        sent, arrival = bits_of(array), bits_of(received)
        nodes, way = self._group.topology.nodes, self._on_node
        if way is None or nodes[peer] != nodes[self._group.rank]:
            requests = self._group.recv_async(arrival, peer), self._group.send_async(sent, peer)
            return lambda: ([its.wait() for its in requests], received)[1]
        with self._group.calls.message("send", sent, peer):
            way.send(on_host(sent), peer, 0)
        self._group.traffic.bytes_sent += sent.nbytes

        def wait() -> Any:
            with self._group.calls.message("recv", arrival, peer), host_buffer(arrival) as buffer:
                way.recv(buffer, peer, 0)
            return received

        return wait
