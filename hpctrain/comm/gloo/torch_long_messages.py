"""Long messages over Gloo, which go straight from the sender's buffer to the receiver's.

    receiver   posts its buffer with Gloo ── "ready" ──┐                  ┌──>  has the content
    sender                                             └──>  sends it  ───┘

Gloo itself tells the sender of a posted buffer before any content leaves, so "ready" costs no time. It names the
message by its key and number, and gives it a tag of its own: Gloo's tags are too short for our keys.
"""

from __future__ import annotations

import os
import threading
from queue import SimpleQueue
from typing import NamedTuple

from hpctrain.comm.gloo.torch_connections import FIRST_LONG_TAG, GlooConnections, GlooTransfer
from hpctrain.comm.local.message import Key, PostedSend

_MARK_BYTES = 16

MessageId = tuple[Key, int, int]
"""The key of a message with the other rank in it, its number among those with that key, and its length."""


class Landing(NamedTuple):
    """A buffer that Gloo will fill. Gloo cannot be polled, so its `end` has a random `mark` until then."""

    end: memoryview
    mark: bytes
    gloo_tag: int
    transfer: GlooTransfer

    @property
    def is_filled(self) -> bool:
        """Whether `transfer.wait()` would wait at most for the rest of the mark."""
        return self.end != self.mark


class LongMessages:
    """Those of one rank. The mailbox calls it with its lock held."""

    def __init__(self, connections: GlooConnections) -> None:
        self._connections = connections
        self._last_tag = FIRST_LONG_TAG
        self._waiting: dict[MessageId, PostedSend] = {}  # for "ready"
        self._ready: dict[MessageId, int] = {}  # Gloo's tags for messages that are not sent yet
        self._leaving: dict[int, SimpleQueue[tuple[PostedSend, GlooTransfer]]] = {}  # by destination

    def landing(self, buffer: memoryview, source: int) -> Landing:
        """Post a buffer for a message of exactly its length. The caller tells the source."""
        end, mark = buffer[-_MARK_BYTES:], os.urandom(_MARK_BYTES)
        end[:] = mark
        tag = self._last_tag = max(FIRST_LONG_TAG, (self._last_tag + 1) % 2**31)
        return Landing(end, mark, tag, self._connections.receive(buffer, source, tag, is_long=True))

    def send(self, message: MessageId, send: PostedSend) -> None:
        """Send it as soon as its receiver is ready."""
        if message in self._ready:
            self._start(send, self._ready.pop(message))
        else:
            self._waiting[message] = send

    def note_ready(self, message: MessageId, gloo_tag: int) -> None:
        """Its receiver has a `landing` for it."""
        if message in self._waiting:
            self._start(self._waiting.pop(message), gloo_tag)
        else:
            self._ready[message] = gloo_tag

    def _start(self, send: PostedSend, gloo_tag: int) -> None:
        if send.dest not in self._leaving:  # a thread for each, because a suspended rank must hold up no other
            leaving = self._leaving[send.dest] = SimpleQueue()
            threading.Thread(target=_complete, args=(leaving,), name="hpctrain long sends", daemon=True).start()
        self._leaving[send.dest].put((send, self._connections.send(send.payload, send.dest, gloo_tag, is_long=True)))


def _complete(leaving: SimpleQueue[tuple[PostedSend, GlooTransfer]]) -> None:
    """Wait for each send in turn. None needs more than Gloo's own threads, and a receipt would need a further hop."""
    while True:
        send, transfer = leaving.get()
        has_left = transfer.wait()
        del transfer  # before the process may end: freeing a tensor of torch releases the interpreter lock
        send.done = has_left
        del send
