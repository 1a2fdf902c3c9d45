"""The messages of one rank, over Gloo: with labels, any lengths, and requests that can be polled.

Gloo cannot tell whether a transfer is complete without blocking, and crashes on a message that is longer than its
buffer. So each rank keeps some receives of a fixed length posted for each other rank, and polls their first bytes.

    short message    header and content ──>  a posted slot, and from there to the buffer of the receive
    long message     header             ──>  a posted slot
                     content            ──>  the buffer of the receive: see `torch_long_messages.py`

Gloo's own thread moves the bytes, also while the rank computes.
"""

from __future__ import annotations

import mmap
import struct
import threading
import time
from collections import Counter, defaultdict, deque

import numpy as np

from hpctrain.comm.backoff import Backoff
from hpctrain.comm.gloo.torch_connections import SHORT_TAG, GlooConnections, GlooTransfer
from hpctrain.comm.gloo.torch_long_messages import Landing, LongMessages, MessageId
from hpctrain.comm.local.message import IncomingMessage, Key, Pending, PostedReceive, PostedSend, pop_oldest

_HEADER = struct.Struct("=Bqqqqi")  # kind, label, tag, length; and for "ready" the message's number and Gloo's tag
_SHORT, _LONG, _READY, _SLOTS_READ = range(1, 5)  # kinds; 0 is an empty slot

_SLOTS = 8  # for each other rank; further messages wait in Gloo, at their sender
# A short message takes half a round trip, and a long one a whole. 64 KiB fit, also behind the fingerprint of a call.
_SLOT_BYTES = 68 * 1024
SHORT_BYTES = _SLOT_BYTES - _HEADER.size

_SECONDS_TO_YIELD, _LONGEST_SLEEP = 1e-4, 5e-4  # as with MPI
_SECONDS_UNTIL_BUFFERING = 0.2


class _Arrival(IncomingMessage):
    """With its `number` among those of its key."""

    __slots__ = ("number",)
    number: int


class GlooMailbox:
    """Implements `AnyMailbox`."""

    def __init__(self, connections: GlooConnections) -> None:
        self.connections = connections
        self._lock = threading.Lock()
        self._posted: dict[Key, deque[PostedReceive]] = {}  # receives whose header has not arrived
        self._unexpected: dict[Key, deque[_Arrival]] = {}  # messages that no receive has matched
        self._short_sends: defaultdict[int, deque[GlooTransfer]] = defaultdict(deque)  # by destination, until read
        self._num_sent: Counter[Key] = Counter()  # with the destination in place of the source
        self._num_arrived: Counter[Key] = Counter()
        self._long = LongMessages(connections)
        self._landings: dict[MessageId, Landing] = {}  # posted before the header has arrived
        self._long_receives: dict[_Arrival, Landing] = {}
        # Pages that no message has reached take no memory.
        self._slots = memoryview(mmap.mmap(-1, connections.size * _SLOTS * _SLOT_BYTES, mmap.MAP_PRIVATE))
        self._slot_bytes = np.frombuffer(self._slots, np.uint8)
        self._next_offsets = np.arange(connections.size) * _SLOTS * _SLOT_BYTES  # by source: of its next message
        self._slot_receives: dict[int, GlooTransfer] = {}  # by offset
        for source in connections.others:
            for slot in range(source * _SLOTS, (source + 1) * _SLOTS):
                self._post_slot(source, slot * _SLOT_BYTES)

    def send(self, send: PostedSend) -> None:
        """A short message, and any message to this rank itself, is copied and done at once."""
        length, key = len(send.payload), (send.label, send.dest, send.tag)
        with self._lock:
            self._num_sent[key] += 1
            if send.dest == self.connections.rank:
                self._deliver(_Arrival(key, length), send.payload)
                send.done = True
            elif length <= SHORT_BYTES:
                self._send_short(send.dest, _HEADER.pack(_SHORT, send.label, send.tag, length, 0, 0) + send.payload)
                send.done = True
            else:
                self._long.send((key, self._num_sent[key], length), send)
                self._send_short(send.dest, _HEADER.pack(_LONG, send.label, send.tag, length, 0, 0))

    def receive(self, key: Key, receive: PostedReceive) -> None:
        """Start to receive the oldest unmatched message with this key."""
        with self._lock:
            if key in self._unexpected:
                arrival = pop_oldest(self._unexpected, key)
                is_only_announced = arrival.target is None
                arrival.match(receive)
                if is_only_announced:
                    self._fetch(arrival)
                return
            self._posted.setdefault(key, deque()).append(receive)
            buffer, is_own = receive.buffer, receive.source == self.connections.rank
            if buffer is not None and len(buffer) > SHORT_BYTES and receive.at_least is None and not is_own:
                # If that message has another length, nothing is ever sent to this landing.
                message = key, self._num_arrived[key] + len(self._posted[key]), len(buffer)
                self._landings[message] = self._ask_for(message, buffer)

    def progress(self) -> bool:
        """Take all that has arrived; returns whether there was anything."""
        with self._lock:
            sources = self._slot_bytes[self._next_offsets].nonzero()[0].tolist()
            for source in sources:
                while self._read_slot(source):
                    pass
            fetched = [arrival for arrival, landing in self._long_receives.items() if landing.is_filled]
            for arrival in fetched:
                self._finish_fetch(arrival)
        return bool(sources or fetched)

    def wait(self, pending: Pending, backoff: Backoff | None = None) -> None:
        """Return when `pending` is done."""
        backoff = backoff or Backoff(_SECONDS_TO_YIELD, _LONGEST_SLEEP)
        buffering_time = time.perf_counter() + _SECONDS_UNTIL_BUFFERING
        while not pending.done:
            if self.progress():
                backoff.reset()
            elif not pending.done:
                if isinstance(pending, PostedSend) and time.perf_counter() > buffering_time:
                    self._buffer_unexpected()
                backoff.pause()
        pending.check()

    def test(self, pending: Pending) -> bool:
        """Whether `pending` is done; raises the same errors as `wait`."""
        if not pending.done:
            self.progress()
        if not pending.done:
            return False
        pending.check()
        return True

    def progress_for(self, rank: int) -> None:
        """The same as `progress`: `RankExits` notices ranks that have ended."""
        self.progress()

    def _send_short(self, dest: int, message: bytes) -> None:
        self._short_sends[dest].append(self.connections.send(memoryview(bytearray(message)), dest, SHORT_TAG))

    def _post_slot(self, source: int, offset: int) -> None:
        slot = self._slots[offset : offset + _SLOT_BYTES]
        self._slot_receives[offset] = self.connections.receive(slot, source, SHORT_TAG)

    def _read_slot(self, source: int) -> bool:
        """Handle the next message of this rank; returns whether there was one."""
        offset = int(self._next_offsets[source])
        if not self._slots[offset] or not self._slot_receives[offset].wait():  # the rest follows the first byte
            return False
        kind, label, tag, length, number, gloo_tag = _HEADER.unpack_from(self._slots, offset)
        key = label, source, tag
        if kind == _SHORT:
            self._num_arrived[key] += 1
            self._deliver(_Arrival(key, length), self._slots[offset + _HEADER.size :][:length])
        elif kind == _LONG:
            self._num_arrived[key] += 1
            arrival = _Arrival(key, length)
            arrival.number = self._num_arrived[key]
            if self._match(arrival):
                self._fetch(arrival)
        elif kind == _READY:
            self._long.note_ready((key, number, length), gloo_tag)
        else:
            for _ in range(_SLOTS):
                self._short_sends[source].popleft()
        self._slots[offset] = 0
        self._post_slot(source, offset)
        offset += _SLOT_BYTES
        if offset == (source + 1) * _SLOTS * _SLOT_BYTES:
            offset -= _SLOTS * _SLOT_BYTES
            self._send_short(source, _HEADER.pack(_SLOTS_READ, 0, 0, 0, 0, 0))
        self._next_offsets[source] = offset
        return True

    def _match(self, arrival: _Arrival) -> bool:
        """Give it to the oldest receive that fits; returns False if it must wait for one."""
        if arrival.key in self._posted:
            arrival.match(pop_oldest(self._posted, arrival.key))
            return True
        self._unexpected.setdefault(arrival.key, deque()).append(arrival)
        return False

    def _deliver(self, arrival: _Arrival, content: memoryview) -> None:
        if not self._match(arrival):
            arrival.buffer()
        assert arrival.target is not None
        arrival.target[:] = content
        arrival.filled = arrival.length
        arrival.finish()

    def _fetch(self, arrival: _Arrival) -> None:
        """Ask for the content of a long message, unless its receive has done so."""
        assert arrival.target is not None
        message = arrival.key, arrival.number, arrival.length
        landing = self._landings.pop(message, None)
        self._long_receives[arrival] = landing or self._ask_for(message, arrival.target)

    def _ask_for(self, message: MessageId, buffer: memoryview) -> Landing:
        (label, source, tag), number, length = message
        landing = self._long.landing(buffer, source)
        self._send_short(source, _HEADER.pack(_READY, label, tag, length, number, landing.gloo_tag))
        return landing

    def _finish_fetch(self, arrival: _Arrival) -> None:
        if not self._long_receives.pop(arrival).transfer.wait():
            return
        arrival.filled = arrival.length
        arrival.finish()

    def _buffer_unexpected(self) -> None:
        """Fetch the long messages that nobody has asked for: their senders may wait for this rank, as it does."""
        with self._lock:
            for arrivals in self._unexpected.values():
                for arrival in arrivals:
                    if arrival.target is None:
                        arrival.buffer()
                        self._fetch(arrival)
