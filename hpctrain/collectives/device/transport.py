"""`DeviceTransport`: collectives and messages of arrays that stay on their device, by the rules of NCCL.

    current stream    kernels ──┬── other kernels ──────── wait() ── kernels that read the result
    the transport's             └── earlier operations ── this one ──┘

- A method only queues its operation; the host waits neither for its GPU nor for other ranks. The exception is the first
  message between two ranks, for which both hosts connect.
- Operations of a transport run one after the other, in the order of the calls, messages too. All ranks make the same
  collectives in the same order, with the same sizes and dtypes. Nothing compares them.
- Messages have no tags: those between two ranks are matched in their order. A send may end only when it is received, so
  messages that cross must be in one `exchange`.
- Ranks that use several transports call them in an order that would also work if each call blocked.
- Arrays are contiguous, of any shape. Until `wait()`, inputs are not changed and outputs are not used.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

from hpctrain.comm.operation import Op

Message = tuple[Any, int]
"""An array, and the rank that it goes to or comes from."""


class DeviceWork(Protocol):
    """A queued operation. It keeps its arrays alive, and must be waited for."""

    def wait(self) -> None:
        """Let the current stream wait for it; the host goes on. Further calls do nothing."""

    def test(self) -> bool:
        """Whether the device has completed it. Arrays may be used only after `wait`."""


class DeviceTransport(Protocol):
    """The transport of a group for the arrays of one library. It counts bytes and writes the flight record.

    Reductions compute in the dtype of the array, also in 16 bits. Other operations take any dtype.
    """

    rank: int
    size: int

    def all_reduce(self, array: Any, op: Op = Op.SUM) -> DeviceWork:
        """Combine the arrays of all ranks, in place."""

    def reduce(self, array: Any, root: int, op: Op = Op.SUM) -> DeviceWork:
        """Combine the arrays of all ranks into that of `root`; the others are undefined afterwards."""

    def reduce_scatter(self, part: Any, whole: Any, op: Op = Op.SUM) -> DeviceWork:
        """Combine `whole`, of `size` equal parts, and keep that of this rank. `part` may be its place in `whole`."""

    def all_gather(self, whole: Any, part: Any) -> DeviceWork:
        """Fill `whole` with the equal parts of all ranks. `part` may be its place in `whole`."""

    def broadcast(self, array: Any, root: int) -> DeviceWork:
        """Copy the array of `root` to all ranks."""

    def exchange(self, sends: Sequence[Message] = (), receives: Sequence[Message] = ()) -> DeviceWork:
        """Send and receive at the same time. Only the ranks that have messages call it; arrays may be empty."""
