"""Messages between the ranks of a node through shared memory: a send of any length returns at once.

    sender     copies an array into a slot ── sends its place in a short message ── continues
    receiver   computes ── waits for the short message ── copies the array out ── marks the slot as free

MPI moves a long message only while both sides call it. If both sides compute, a thread must call it for them, and takes
time from their computation. Slots are allocated when none is free: a fixed ring would need the sizes at the start, and
hold up a sender that runs ahead.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from itertools import count

import numpy as np

from hpctrain.base.fence import Fence
from hpctrain.comm.communicator import Buffer, Communicator, Request, wait_for
from hpctrain.comm.shared_memory import Backing, GrowingFile, common_backing, opened
from hpctrain.errors import CommunicationError, SharedMemoryError

_HEAD_BYTES = 64  # header of a slot: the number of its message, 0 for none
_NOTE = np.dtype([("path", "S64"), ("identity", "S48"), ("offset", "i8"), ("num_bytes", "i8"), ("message", "i8")])
_CANCELLED = -1  # instead of the offset of a slot


@dataclass
class _Slot:
    """Memory that this rank has allocated for messages to one other rank, which releases it after reading."""

    memory: np.ndarray
    offset: int  # in the file of this rank

    @property
    def is_free(self) -> bool:
        return not _message_in(self.memory)[0]


class NodeMessages:
    """The messages of one rank. There are as many slots as messages were ever in progress at the same time."""

    def __init__(self, comm: Communicator, node: Communicator) -> None:
        """Short messages are sent with `comm`; `node` are its ranks on this node. All of these.

        Raises SharedMemoryError, on all of them, if they cannot share memory.
        """
        self._comm = comm
        self._backing: Backing = common_backing(node)
        self._file: GrowingFile | None = None  # of all slots, from the first message on
        self._slots: dict[int, list[_Slot]] = {}  # by receiving rank
        self._opened: dict[tuple[int, int], np.ndarray] = {}  # slots of other ranks, by rank and offset
        self._notes: list[tuple[Request, Buffer]] = []
        self._fence = Fence()
        # random start, so that old contents of memory are not mistaken for a message
        self._messages = count(int.from_bytes(os.urandom(7)))

    def send(self, buffer: Buffer, dest: int, tag: int) -> None:
        """Returns when the buffer may be reused, without waiting for rank `dest`. Raises SharedMemoryError."""
        file = self._file = self._file or GrowingFile(self._backing, "a message")
        slot, message = self._free_slot(file, buffer.nbytes, dest), next(self._messages)
        _message_in(slot.memory)[0] = message
        slot.memory[_HEAD_BYTES : _HEAD_BYTES + buffer.nbytes] = buffer.reshape(-1).view(np.uint8)
        note = np.array([(file.path.encode(), file.identity.encode(), slot.offset, len(slot.memory), message)], _NOTE)
        self._notes.append((self._comm.isend(note.view(np.uint8), dest, tag), note))

    def cancel(self, dest: int, tag: int) -> None:
        """Send that there is no message: `recv` of rank `dest` raises CommunicationError."""
        note = np.array([(b"", b"", _CANCELLED, 0, 0)], _NOTE)
        self._notes.append((self._comm.isend(note.view(np.uint8), dest, tag), note))

    def recv(self, buffer: Buffer, source: int, tag: int) -> None:
        """Fill a buffer with the next message of the same size from rank `source`.

        Raises CommunicationError if that rank has cancelled it.
        """
        note: np.ndarray = np.empty(1, _NOTE)
        self._comm.recv(note.view(np.uint8), source, tag)
        path, identity, offset, num_bytes, message = note[0].tolist()
        if offset == _CANCELLED:
            raise CommunicationError(f"rank {source} has cancelled its message")
        if (source, offset) not in self._opened:
            try:
                self._opened[source, offset] = opened(path.decode(), identity.decode(), num_bytes, offset)
            except SharedMemoryError as error:
                raise CommunicationError(f"cannot read a message of rank {source} on this node: {error}") from error
        memory = self._opened[source, offset]
        if _message_in(memory)[0] != message:
            raise CommunicationError(f"rank {source} closed the connection before this rank had received all messages")
        buffer.reshape(-1).view(np.uint8)[...] = memory[_HEAD_BYTES : _HEAD_BYTES + buffer.nbytes]
        self._fence()
        _message_in(memory)[0] = 0

    def finish(self) -> None:
        """Wait until all short messages have been sent."""
        wait_for(request for request, _ in self._notes)
        self._notes.clear()

    def close(self) -> None:
        """Release the memory. All ranks, each after it has received all its messages."""
        self.finish()
        self._comm.barrier()
        self._file = None
        self._slots.clear()
        self._opened.clear()

    def _free_slot(self, file: GrowingFile, num_bytes: int, dest: int) -> _Slot:
        """The smallest free slot that is large enough, or a new one."""
        slots = self._slots.setdefault(dest, [])
        fitting = [slot for slot in slots if len(slot.memory) >= _HEAD_BYTES + num_bytes and slot.is_free]
        if fitting:
            return min(fitting, key=lambda slot: len(slot.memory))
        slots.append(_Slot(*file.extend(_HEAD_BYTES + num_bytes)))
        return slots[-1]


def _message_in(memory: np.ndarray) -> np.ndarray:
    """The number of the message in a slot, (1,) int64."""
    return memory[:8].view(np.int64)
