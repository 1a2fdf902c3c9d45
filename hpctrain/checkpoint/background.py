"""`BackgroundSave`: a checkpoint that threads write and publish while training goes on.

    training thread   copy ── steps ── advance ── steps ── advance
    its other thread       └─ write ─┘         └ publish ┘            only rank 0 publishes

Only the training thread communicates. Ranks need not ask each other after every step: one of those that were still
busy says when it `has_news`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import TypeVar

from hpctrain.arrays.host_buffer import HostBuffer
from hpctrain.checkpoint.publish import publish
from hpctrain.checkpoint.snapshot import CheckpointSnapshot
from hpctrain.checkpoint.storage import Location
from hpctrain.checkpoint.write import Draft, WriteFailure, WrittenFiles, write
from hpctrain.comm.available_memory import free_memory, left_by_ulimits
from hpctrain.comm.communicator import Communicator
from hpctrain.comm.solo import Solo
from hpctrain.layout.rank_group import RankGroup

T = TypeVar("T")


def spare_bytes(ranks_on_node: int) -> float:
    """What a rank may take for a copy of its state: between steps, the memory of activations looks free too."""
    return free_memory() / ranks_on_node / 2


def must_give_way(held_bytes: int, ranks_on_node: int) -> bool:
    """Whether memory has become too short for a rank to keep a copy. The limit is lower than that for a new one."""
    return spare_bytes(ranks_on_node) < held_bytes / 8


class CopyBuffers:
    """Host memory for the snapshots of a checkpoint. It is reused, because new pages cost more than the copy."""

    def __init__(self, ranks_on_node: int) -> None:
        self._ranks_on_node = ranks_on_node
        self._buffers: dict[int, HostBuffer] = {}

    def copy(self, number: int, snapshot: CheckpointSnapshot) -> CheckpointSnapshot | None:
        """It replaces the earlier copy with this number. None if memory is short."""
        needed = snapshot.buffer_bytes
        if number not in self._buffers or len(self._buffers[number].memory) < needed:
            self._buffers.pop(number, None)
            if needed <= min(spare_bytes(self._ranks_on_node), left_by_ulimits() / 2):
                with suppress(MemoryError, OSError):
                    self._buffers[number] = snapshot.new_buffer()
        return snapshot.detached(self._buffers[number]) if number in self._buffers else None

    def give_way(self) -> None:
        """Free the memory if it has become short."""
        held_bytes = sum(len(buffer.memory) for buffer in self._buffers.values())
        if held_bytes and must_give_way(held_bytes, self._ranks_on_node):
            self.release()

    def release(self) -> None:
        """Free the memory."""
        self._buffers.clear()


class BackgroundSave:
    """All ranks create one, after the previous one is published.

    Attributes:
        step: of the checkpoint.
        seconds: for which this rank has worked on it, in either thread.
        lacking_bytes: for which each rank had no memory, and which it has written at once.
    """

    def __init__(
        self, comm: Communicator, draft: Draft, snapshots: Iterable[CheckpointSnapshot], buffers: CopyBuffers, keep: int
    ) -> None:
        """Returns when training may change the arrays."""
        self._comm, self._draft, self._keep = comm, draft, keep
        self.step, self.seconds, lacking = draft.step, 0.0, 0
        self._written: list[WrittenFiles] = []
        self._copies: list[CheckpointSnapshot] = []
        buffers.give_way()
        for snapshot in snapshots:
            if copy := buffers.copy(len(self._copies) + len(self._written), snapshot):
                self._copies.append(copy)
            else:
                lacking += snapshot.num_bytes
                self._written.append(write(draft, snapshot))
            del snapshot  # before the next one is made
        self.lacking_bytes = comm.gather_objects(lacking)  # first, so that no thread slows the copy of another rank
        self._thread = ThreadPoolExecutor(1, "background-save")
        self._writing = self._start(self._write)
        self._publishing: Future[Location] | None = None
        self._awaited_rank = 0

    def _start(self, work: Callable[[], T]) -> Future[T]:
        def timed() -> T:
            began = time.monotonic()
            result = work()
            self.seconds += time.monotonic() - began
            return result

        return self._thread.submit(timed)

    def _write(self) -> None:
        try:
            self._written += [write(self._draft, copy) for copy in self._copies]
        except Exception as error:  # all ranks must learn of it
            failure = WriteFailure(f"{type(error).__name__}: {error}", f", says rank {self._comm.rank}")
            self._written.append(WrittenFiles(failure=failure))

    @property
    def _is_busy(self) -> bool:
        return not (self._publishing or self._writing).done()

    @property
    def _has_failed(self) -> bool:
        return any(files.failure or files.not_finite for files in self._written)

    @property
    def has_news(self) -> bool:
        """Whether this rank asks all to call `advance`."""
        return not self._is_busy and (self._comm.rank == self._awaited_rank or self._has_failed)

    @property
    def progress(self) -> tuple[bool, bool]:
        """What `advance` needs to know of this rank."""
        return self._is_busy, self._has_failed

    def advance(self, progress: Iterable[tuple[bool, bool]]) -> Location | None:
        """Where it is, if it is published. All ranks, with the `progress` of all.

        Only waits after a failure, to raise the errors of `publish`.
        """
        busy, failed = zip(*progress, strict=True)
        if any(failed):
            return self.wait()
        if self._publishing and not busy[0]:
            return self._location(self._publishing)
        self._awaited_rank = busy.index(True) if any(busy) else 0
        if not any(busy):
            self._publish()
        return None

    def _publish(self) -> Future[Location]:
        written = [files for of_rank in self._comm.gather_objects(self._written, root=0) for files in of_rank]
        self._publishing = self._start(
            lambda: "" if self._comm.rank else publish(Solo(), self._draft, written, self._keep)
        )
        return self._publishing

    def wait(self) -> Location:
        """Where it is published. Raises the errors of `publish`. All ranks."""
        self._writing.result()
        return self._location(self._publishing or self._publish())

    def _location(self, publishing: Future[Location]) -> Location:
        comm = self._comm
        self.close()
        return RankGroup(comm.rank, comm.size, comm.gather_objects).collect(publishing.result)[0]

    def close(self) -> None:
        """Returns when this rank touches no more files. Any rank."""
        self._thread.shutdown()
