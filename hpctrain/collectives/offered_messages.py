"""`OfferedMessages`: `Group.send` and `recv` of long arrays from GPU to GPU.

NCCL has no tags, and a message holds up all that follow it. It is safe only while both ranks wait for that message. So
`send` offers its array over MPI, and a blocking `recv` accepts; any other receiver gets it through the host.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Any, Protocol

from hpctrain.arrays.library import bits_of, on_host, package_of
from hpctrain.collectives import array_steps
from hpctrain.collectives.agreement import SHORT_BYTES
from hpctrain.collectives.device import operations
from hpctrain.collectives.device.choose import DevicePaths
from hpctrain.collectives.device.transport import DeviceTransport
from hpctrain.collectives.messages import offer, sendable
from hpctrain.comm.communicator import Communicator, run
from hpctrain.comm.traffic_counter import TrafficCounter


class PairedGroup(Protocol):
    """What these messages use of a `Group`, and of the groups of two that it creates."""

    rank: int
    traffic: TrafficCounter

    def create_group(self, ranks: Sequence[int]) -> PairedGroup: ...

    def may_transport(self, array: Any) -> bool: ...

    def transport(self, array: Any) -> DeviceTransport | None: ...

    def send(self, array: Any, dest: int) -> None: ...

    def recv(self, array: Any, source: int) -> Any: ...

    def close(self) -> None: ...


class OfferedMessages:
    """The blocking messages of one group. Two ranks get a group of their own at their first accepted offer."""

    def __init__(self, comm: Communicator, paths: DevicePaths) -> None:
        self._comm = comm
        self._paths = paths
        self._pairs: dict[int, PairedGroup] = {}

    def may_carry(self, array: Any, peer: int) -> bool:
        """Not short arrays: programs count on MPI to send those before they are received."""
        paths = self._pairs.get(peer, self._paths)
        return bool(array.nbytes > SHORT_BYTES) and peer != self._comm.rank and paths.may_transport(array)

    def send(self, group: PairedGroup, array: Any, dest: int, tag: int) -> None:
        """For an array that it `may_carry`."""
        if not offer(self._comm, array, dest, tag, package_of(array)):
            self._comm.isend(sendable(on_host(bits_of(array))), dest, tag).wait()
            return
        pair = self._pair(group, dest)
        group.traffic.bytes_sent += array.nbytes
        if transport := pair.transport(array):
            operations.send(transport, array, 1 - pair.rank).run()
        else:
            pair.send(array, 1 - pair.rank)

    def recv(self, group: PairedGroup, array: Any, source: int, tag: int, queue: deque[object]) -> Any:
        """For an array that it `may_carry`; see `receive_labelled`."""
        receive = array_steps.recv(self._comm, array, source, tag, queue, package_of(array))
        if run(receive.steps):
            return receive.result(True)
        pair = self._pair(group, source)
        if transport := pair.transport(array):
            return operations.recv(transport, array, 1 - pair.rank).run()
        return pair.recv(array, 1 - pair.rank)

    def close(self) -> None:
        """All ranks."""
        while self._pairs:
            self._pairs.popitem()[1].close()

    def _pair(self, group: PairedGroup, peer: int) -> PairedGroup:
        if peer not in self._pairs:
            pair = self._pairs[peer] = group.create_group(sorted([group.rank, peer]))
            pair.traffic.on_timed = None  # its calls are inside those of the group
        return self._pairs[peer]
