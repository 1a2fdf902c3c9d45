"""The communicator of a single process, without launcher and MPI. It keeps messages to itself until their receive."""

from __future__ import annotations

import threading
from collections import defaultdict, deque
from collections.abc import Sequence
from typing import NoReturn, TypeVar

import numpy as np

from hpctrain.comm.communicator import Buffer, bytes_of, flush_output, writable_bytes_of
from hpctrain.comm.local.message import PostedReceive
from hpctrain.comm.window import SharedWindow
from hpctrain.errors import CommunicationError

T = TypeVar("T")


class CompletedRequest:
    """A request that is already complete."""

    def wait(self) -> None:
        """Return immediately."""

    def test(self) -> bool:
        """True."""
        return True


class SelfReceive:
    """Implements `Request`: a receive from this rank itself. Its message may be sent after the receive was started."""

    def __init__(self, receive: PostedReceive) -> None:
        self._receive = receive

    def test(self) -> bool:
        """Whether the message was sent; raises CommunicationError if it does not have the length of the buffer."""
        if self._receive.done:
            self._receive.check()
        return self._receive.done

    def wait(self) -> None:
        """Also raises CommunicationError if no message was sent, because no other rank could send it."""
        if not self.test():
            raise CommunicationError("rank 0 waits for a message from itself that it never sent")


class Solo:
    """Implements `Communicator` for one rank."""

    rank = 0
    size = 1
    library = "none (one process)"
    largest_tag = 2**31 - 1
    native = None

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._messages: defaultdict[int, deque[bytes]] = defaultdict(deque)  # unmatched messages by tag
        self._receives: defaultdict[int, deque[PostedReceive]] = defaultdict(
            deque
        )  # receives by tag that wait for their message

    def send(self, buffer: Buffer, dest: int, tag: int = 0) -> None:
        """Keep a copy of the message."""
        _check_peer(dest)
        with self._lock:
            self._messages[tag].append(bytes(bytes_of(buffer)))
            self._match(tag)

    def recv(self, buffer: Buffer, source: int, tag: int = 0) -> None:
        """Take the oldest message with `tag`."""
        self.irecv(buffer, source, tag).wait()

    def isend(self, buffer: Buffer, dest: int, tag: int = 0) -> CompletedRequest:
        """Keep a copy of the message."""
        self.send(buffer, dest, tag)
        return CompletedRequest()

    def irecv(self, buffer: Buffer, source: int, tag: int = 0, at_least: int | None = None) -> SelfReceive:
        """Reserve the oldest message with `tag` that no earlier receive has, independent of the order of waiting."""
        _check_peer(source)
        receive = PostedReceive(source, writable_bytes_of(buffer), at_least)
        with self._lock:
            self._receives[tag].append(receive)
            self._match(tag)
        return SelfReceive(receive)

    def _match(self, tag: int) -> None:
        messages, receives = self._messages[tag], self._receives[tag]
        while messages and receives:
            message, receive = messages.popleft(), receives.popleft()
            receive.place(len(message))[:] = message
            receive.done = True

    def barrier(self) -> None:
        """Returns immediately."""

    def idle_barrier(self) -> None:
        """Returns immediately."""

    def progress(self, awaited: int) -> None:
        """Does nothing."""

    def gather_objects(self, value: T, root: int | None = None) -> list[T]:
        """A list with this value."""
        return [value]

    def shared_memory(self, num_bytes: int, purpose: str = "an array") -> list[np.ndarray]:
        """Uses private memory."""
        return [np.zeros(num_bytes, np.uint8)]

    def window(self, num_bytes: int) -> SharedWindow:
        """Uses private memory."""
        return SharedWindow(self, num_bytes)

    def split(self, color: int, key: int = 0) -> Solo:
        """A group of one."""
        return Solo()

    def create_group(self, ranks: Sequence[int]) -> Solo:
        """A group of one."""
        return Solo()

    def split_by_node(self) -> Solo:
        """A group of one."""
        return Solo()

    def abort(self, code: int) -> NoReturn:
        """Ends the process."""
        flush_output()
        raise SystemExit(code)

    def close(self) -> None:
        """Does nothing."""


def _check_peer(rank: int) -> None:
    if rank != 0:
        raise CommunicationError(f"there is no rank {rank}: the group has 1 rank")
