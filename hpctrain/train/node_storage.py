"""The place of a node's decoded copy of the data: a file without a name, in memory or else on a local disk.

The system removes the file when the last rank ends, however it ends. All of its space is claimed at once: so writing
cannot end in a bus error, and every later check of the free memory knows of it.
"""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np

from hpctrain.base.formatting import size
from hpctrain.base.text import system_text
from hpctrain.collectives.group import Group
from hpctrain.comm.available_memory import free_memory, left_by_ulimit
from hpctrain.comm.shared_memory import (
    Backing,
    anonymous,
    claim_at_once,
    common_file,
    in_shm,
    map_untouched,
    resize,
    whole_pages,
)
from hpctrain.data.decoded_copy import NoRoom, Reserved, UnsuitableDisk
from hpctrain.data.sources.catalog import note_progress
from hpctrain.errors import SharedMemoryError
from hpctrain.launch.environment import runs_on_node, slurm_memory_bytes
from hpctrain.resilience.node_flights import file_system_of, is_on_local_disk

_SHARE = 0.5
"""Of the free memory or disk space, a copy takes at most so much: the model, saves and other jobs need the rest."""
_CLAIM_BYTES = 2**26


@dataclass(frozen=True)
class NodeStorage:
    """Implements `CopyStorage`. All nodes take the same kind of place, so that one note describes them all.

    Attributes:
        world: all ranks.
        setting: `data.decoded_copy`.
    """

    world: Group
    setting: str

    @property
    def num_ranks(self) -> int:
        """See `CopyStorage`."""
        return self.world.local_size

    def reserve(self, num_bytes: int, is_encrypted: bool) -> Reserved | None:
        """See `CopyStorage`. The ranks of a node ask for the same size."""
        # Nodes may have their own files, which may be stored differently.
        if self.setting == "none" or not all(self.world.comm.gather_objects(num_bytes > 0)):
            return None
        if self.setting == "memory":
            return self.in_memory(num_bytes)
        if self.setting == "disk":
            return self._on_disk(num_bytes, is_encrypted)
        try:
            return self.in_memory(num_bytes)
        except NoRoom as error:
            of_memory = str(error)
        try:
            return self._on_disk(num_bytes, is_encrypted)
        except NoRoom as error:
            raise NoRoom(of_memory if str(error) == of_memory else f"{of_memory}; {error}") from None

    def in_memory(self, num_bytes: int, spared_bytes: int = 0) -> Reserved:
        """As `reserve`. `spared_bytes` do not count as free, because this rank may need them later."""
        private, shared, spared = zip(
            *self.world.node_comm.gather_objects((*memory_in_use(), spared_bytes)), strict=True
        )
        # Not every site enforces Slurm's limit with a control group.
        left_by_slurm = slurm_memory_bytes() - sum(private) - max(shared)
        free_bytes = min(free_memory() / runs_on_node(), left_by_slurm) - sum(spared)
        what = "of memory that are free for the job"
        if spared_bytes:
            free_bytes = min(free_bytes, left_by_ulimit() - spared_bytes)
            what += f", beyond a reserve of {size(sum(spared))} for its steps and saves"
        self._agree(_beyond_share(num_bytes, max(free_bytes, 0), what))
        return self._shared_file(num_bytes, (anonymous, in_shm), "")

    def _on_disk(self, num_bytes: int, is_encrypted: bool) -> Reserved:
        folder, obstacle = "", ""
        try:
            folder = tempfile.gettempdir()
        except OSError:
            obstacle = "there is no temporary folder (TMPDIR)"
        if is_encrypted:
            obstacle = "encrypted data are never decoded onto a disk"
        elif file_system_of(Path(folder)) == "tmpfs":
            obstacle = obstacle or f"{folder} (TMPDIR) is in memory, not on a disk"
        elif self.setting == "auto" and not is_on_local_disk(Path(folder)):
            obstacle = obstacle or f"{folder} (TMPDIR) is not on a local disk"
        self._agree(obstacle, UnsuitableDisk)
        # Ranks in containers of their own cannot open a file without a name, so the second has one for a moment.
        backings = (partial(_nameless_in, folder), partial(tempfile.mkstemp, prefix="hpctrain-", dir=folder))
        return self._shared_file(num_bytes, backings, folder)

    def _shared_file(self, num_bytes: int, backings: Sequence[Backing], folder: str) -> Reserved:
        node, descriptor, failure = self.world.node_comm, -1, ""
        try:
            descriptor = common_file(node, "a file", backings)
        except SharedMemoryError as error:
            failure = str(error)
        try:
            self._agree(failure or _shortage(descriptor, num_bytes, folder) or resize(descriptor, num_bytes))
            try:
                memory = map_untouched(descriptor, num_bytes)
            except OSError as error:
                failure = f"it cannot be mapped: {error.strerror}"
            # Each rank claims a part, so that the pages are spread over the NUMA domains.
            edges = (whole_pages(num_bytes * rank // node.size) for rank in (node.rank, node.rank + 1))
            start, stop = (min(edge, num_bytes) for edge in edges)
            self._agree(failure or _claim(descriptor, start, stop, None if folder else memory))
        except NoRoom:
            if descriptor >= 0:
                os.close(descriptor)
            raise
        return Reserved(memory, folder, descriptor, shows_progress=self.world.node == 0)

    def _agree(self, obstacle: str, error: type[NoRoom] = NoRoom) -> None:
        """Raise the error on all ranks if any has an obstacle."""
        for first in filter(None, self.world.comm.gather_objects(obstacle)):
            raise error(first)


def memory_in_use() -> tuple[int, int]:
    """This process's peak memory without the files and the shared memory that it now maps; and that shared memory."""
    status = dict(re.findall(r"^(\w+):\s+(\d+) kB", system_text(Path("/proc/self/status")), re.MULTILINE))
    peak, of_files, shared = (1024 * int(status.get(name, 0)) for name in ("VmHWM", "RssFile", "RssShmem"))
    return peak - of_files - shared, shared


def _nameless_in(folder: str) -> tuple[int, str]:
    with tempfile.TemporaryFile(dir=folder) as file:
        descriptor = os.dup(file.fileno())
    return descriptor, f"/proc/{os.getpid()}/fd/{descriptor}"


def _claim(descriptor: int, start: int, stop: int, memory: np.ndarray | None) -> str:
    """Claim these bytes of `memory`, or else of a disk. Returns the reason if that fails.

    Memory of half its size must remain free: jobs that start together saw the same free memory.
    """
    for first in range(start, stop, _CLAIM_BYTES):
        note_progress()
        if memory is not None and free_memory() < len(memory) // 2:
            return "other processes have taken the free memory meanwhile"
        failure = claim_at_once(descriptor, first, min(first + _CLAIM_BYTES, stop), memory)
        if failure:
            return failure
    return ""


def _shortage(descriptor: int, num_bytes: int, folder: str) -> str:
    """Why this file must not grow to this size, or be mapped; empty if it may."""
    system = os.fstatvfs(descriptor)
    free_bytes = system.f_bavail * system.f_frsize if system.f_blocks else float("inf")  # memory has no size
    where = f"that are free in {folder} (TMPDIR)" if folder else "that are free in /dev/shm"
    of_process = _beyond_share(num_bytes, left_by_ulimit(), "that ulimit -v leaves")
    return _beyond_share(num_bytes, free_bytes, where) or of_process


def _beyond_share(num_bytes: int, free_bytes: float, what: str) -> str:
    return f"it may take half of the {size(free_bytes)} {what}" if num_bytes > _SHARE * free_bytes else ""
