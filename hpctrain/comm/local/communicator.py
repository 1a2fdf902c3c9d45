"""The communicator over shared memory: ranks of one machine, without MPI."""

from __future__ import annotations

import gc
import os
import pickle
import weakref
from collections.abc import Callable, Sequence
from functools import cache
from typing import NoReturn, TypeVar

import numpy as np

from hpctrain.comm.backoff import idle
from hpctrain.comm.communicator import Buffer, bytes_of, flush_output, writable_bytes_of
from hpctrain.comm.local.barrier import Barrier
from hpctrain.comm.local.mailbox import Mailbox
from hpctrain.comm.local.memory import CONTEXTS, LocalProcess, MappedMemory
from hpctrain.comm.local.message import Pending, PostedReceive, PostedSend
from hpctrain.comm.shared_memory import shared_segments
from hpctrain.comm.window import SharedWindow
from hpctrain.errors import CommunicationError

T = TypeVar("T")

_WORLD = 0  # the context of all ranks
_GATHER_TAG = -1  # not used by callers


def world(process: LocalProcess) -> LocalCommunicator:
    """All ranks of the job. Raises EnvironmentProblem if this process is not one of them."""
    return LocalCommunicator(_mailbox(process), _WORLD, range(process.size))


def new_world(process: LocalProcess, processes: Sequence[int]) -> LocalCommunicator:
    """The ranks of memory that this process has not opened before, given their process ids."""
    mailbox = _open(process)
    for rank, pid in enumerate(processes):
        mailbox.memory.watch(rank, pid)
    return LocalCommunicator(mailbox, _WORLD, range(process.size))


@cache
def _mailbox(process: LocalProcess) -> Mailbox:
    """The messages of this process.

    There is only one, because only it may read its rings; connecting again returns it.
    """
    return _open(process)


def _open(process: LocalProcess) -> Mailbox:
    mailbox = Mailbox(MappedMemory(process.descriptor, process.size), process)
    os.close(process.descriptor)  # it is mapped, and programs started by this rank must not inherit it
    return mailbox


class LocalRequest:
    """Implements `Request`."""

    def __init__(self, mailbox: Mailbox, pending: Pending) -> None:
        self._mailbox = mailbox
        self._pending = pending

    def wait(self) -> None:
        """Return when the transfer is complete on this rank."""
        self._mailbox.wait(self._pending)

    def test(self) -> bool:
        """Whether it is complete by now."""
        return self._mailbox.test(self._pending)


class LocalCommunicator:
    """Implements `Communicator` for ranks that a local launch has started."""

    library = "local shared memory"
    largest_tag = 2**31 - 1
    native = None

    def __init__(self, mailbox: Mailbox, context: int, members: Sequence[int], label: int = 0) -> None:
        """The ranks `members` of the world, including this one.

        `context` is the place of their barrier, which a later group may use. `label` identifies their messages, and is
        never used again: some may never be received.
        """
        self._label = label
        self._mailbox = mailbox
        self._context = context
        self._free: Callable[[], object] | None = None  # frees the context, once
        self._members = members
        self._barrier = Barrier(mailbox.memory, context, members, mailbox.process.rank)
        self.rank = members.index(mailbox.process.rank)
        self.size = len(members)

    def send(self, buffer: Buffer, dest: int, tag: int = 0) -> None:
        """Returns when all of it is in the ring; a short message fits immediately."""
        self._mailbox.wait(self._send(bytes_of(buffer), dest, tag))

    def recv(self, buffer: Buffer, source: int, tag: int = 0) -> None:
        """Raises CommunicationError for a message of another length, like `wait` of `irecv`."""
        self._mailbox.wait(self._receive(writable_bytes_of(buffer), source, tag))

    def isend(self, buffer: Buffer, dest: int, tag: int = 0) -> LocalRequest:
        """It makes progress whenever this rank waits for anything."""
        return LocalRequest(self._mailbox, self._send(bytes_of(buffer), dest, tag))

    def irecv(self, buffer: Buffer, source: int, tag: int = 0, at_least: int | None = None) -> LocalRequest:
        """It makes progress whenever this rank waits for anything."""
        return LocalRequest(self._mailbox, self._receive(writable_bytes_of(buffer), source, tag, at_least))

    def barrier(self) -> None:
        """Also orders writes to shared memory before it and reads after it."""
        self._mailbox.wait(self._barrier.arrive())
        self._barrier.leave()

    def idle_barrier(self) -> None:
        """A barrier that sleeps between two polls."""
        self._mailbox.wait(self._barrier.arrive(), idle())
        self._barrier.leave()

    def progress(self, awaited: int) -> None:
        """Makes progress on all messages of this rank."""
        self._mailbox.progress_for(self._member(awaited))

    def gather_objects(self, value: T, root: int | None = None) -> list[T]:
        """Each rank sends its pickled value to every rank, or to `root`."""
        pickled = memoryview(pickle.dumps(value))
        sends = [self._send(pickled, dest, _GATHER_TAG) for dest in range(self.size) if root in (None, dest)]
        sources = range(self.size if root in (None, self.rank) else 0)
        receives = [self._receive(None, source, _GATHER_TAG) for source in sources]
        for receive in receives:
            self._mailbox.wait(receive)
        for send in sends:
            self._mailbox.wait(send)
        return [pickle.loads(receive.message) for receive in receives]

    def shared_memory(self, num_bytes: int, purpose: str = "an array") -> list[np.ndarray]:
        """Uses mapped files, as over MPI."""
        return shared_segments(self, num_bytes, purpose)

    def window(self, num_bytes: int) -> SharedWindow:
        """Uses shared memory."""
        return SharedWindow(self, num_bytes)

    def split(self, color: int, key: int = 0) -> LocalCommunicator:
        """Uses the first context that is free on all ranks, like MPICH. One thread at a time.

        Freeing a context needs no other rank, so the garbage collector frees that of a group that was not closed.
        """
        mailbox, memory = self._mailbox, self._mailbox.memory
        own = mailbox.process.rank
        counted = max(memory.words[memory.barrier(context, own)] for context in range(CONTEXTS))
        gathered = self.gather_objects((color, key, mailbox.contexts.copy(), counted, mailbox.last_label))
        colors, keys, used, counts, labels = zip(*gathered, strict=True)
        free = set(range(CONTEXTS)).difference(*used)
        if not free:
            gc.collect()
            free = set(range(CONTEXTS)).difference(*self.gather_objects(mailbox.contexts.copy()))
        if not free:
            raise CommunicationError(f"{CONTEXTS} groups are open, the maximum: close() unused ones")
        context = min(free)
        mailbox.contexts.add(context)
        mailbox.last_label = max(labels) + 1
        chosen = sorted((rank for rank, its in enumerate(colors) if its == color), key=keys.__getitem__)
        part = LocalCommunicator(mailbox, context, [self._members[rank] for rank in chosen], mailbox.last_label)
        part._barrier.begin_at(max(counts))
        part._free = weakref.finalize(part, mailbox.contexts.discard, context)
        return part

    def create_group(self, ranks: Sequence[int]) -> LocalCommunicator:
        """The ranks agree on a context by messages of this group."""
        members = [self._member(rank) for rank in ranks]
        those = LocalCommunicator(self._mailbox, self._context, members, self._label)
        return those.split(0, those.rank)

    def split_by_node(self) -> LocalCommunicator:
        """Returns all ranks, because they are on one machine."""
        return self.split(color=0, key=self.rank)

    def abort(self, code: int) -> NoReturn:
        """Ends this process; the launcher then ends the others."""
        flush_output()
        self._mailbox.memory.set_aborts(self._mailbox.process.rank)
        os._exit(code)

    def close(self) -> None:
        """Frees the context, unless it is that of the world, which later calls use again."""
        if self._free is not None:
            self._free()

    def _send(self, payload: memoryview, dest: int, tag: int) -> PostedSend:
        send = PostedSend(self._label, self._member(dest), tag, payload)
        self._mailbox.send(send)
        return send

    def _receive(self, buffer: memoryview | None, source: int, tag: int, at_least: int | None = None) -> PostedReceive:
        receive = PostedReceive(self._member(source), buffer, at_least)
        self._mailbox.receive((self._label, receive.source, tag), receive)
        return receive

    def _member(self, rank: int) -> int:
        """The rank in the world of a rank of this group."""
        if not 0 <= rank < self.size:
            raise CommunicationError(
                f"there is no rank {rank}: the group has {self.size} rank{'s' if self.size > 1 else ''}"
            )
        return self._members[rank]
