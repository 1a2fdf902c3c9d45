"""The copy of decoded data that a node holds: whether there is room for it, its layout, and its progress.

    arrays = [DecodedArray(...), ...]
    copy = DecodedCopy(arrays, NodeStorage(world, settings.decoded_copy))    # all ranks; print copy.notes
    arrays[0][rows] if arrays[0].has_copy else read_from_the_file(rows)

`NodeStorage` is in `train/`, because it communicates.
"""

from __future__ import annotations

import logging
import os
import sys
import time
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from math import prod
from typing import TYPE_CHECKING, Protocol

import numpy as np

from hpctrain.arrays.alignment import aligned
from hpctrain.base.formatting import size
from hpctrain.base.printable import say
from hpctrain.data.sources.decoded_array import CopyMemory, DecodedArray
from hpctrain.data.sources.names import shown
from hpctrain.data.sources.retries import Retries
from hpctrain.data.sources.source import Source

if TYPE_CHECKING:
    from hpctrain.job.settings import Data

log = logging.getLogger("hpctrain")

NOTED_BYTES = 2**26  # a smaller copy is not worth a line of output
_PROGRESS_SECONDS = 5.0


class NoRoom(Exception):
    """There is no place for a copy; the message says why."""


class UnsuitableDisk(NoRoom):
    """The disk must not take the copy, however much room it has."""


@dataclass
class Reserved:
    """Memory for a copy. It is given back when this object and all views of `memory` are deleted.

    Attributes:
        memory: (n,) uint8, zeros.
        folder: on whose disk it is; empty: in memory.
        descriptor: of the file, if the ranks of a node share it; it is closed with this object.
        shows_progress: true on one node.
    """

    memory: np.ndarray
    folder: str = ""
    descriptor: int = -1
    shows_progress: bool = True

    def __post_init__(self) -> None:
        if self.descriptor >= 0:
            weakref.finalize(self, os.close, self.descriptor).atexit = False  # a thread may still be reading


class CopyStorage(Protocol):
    """Where copies are kept."""

    @property
    def num_ranks(self) -> int:
        """How many share a copy."""

    def reserve(self, num_bytes: int, is_encrypted: bool) -> Reserved | None:
        """None if no copy is wanted, or for 0 bytes. All ranks, also with 0 bytes; raises NoRoom on all."""


@dataclass(frozen=True)
class PrivateStorage:
    """Implements `CopyStorage` with the memory of this process, of which it takes at most half of `free_bytes`."""

    free_bytes: float
    num_ranks = 1

    def reserve(self, num_bytes: int, is_encrypted: bool) -> Reserved | None:
        """See `CopyStorage`."""
        allowed = min(self.free_bytes / 2, os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 4)
        if num_bytes > allowed:
            raise NoRoom(f"it may take {size(allowed)} of memory")
        return Reserved(np.zeros(num_bytes, np.uint8)) if num_bytes else None


class DecodedCopy:
    """Gives memory to all of some arrays, or to none.

    Attributes:
        notes: messages for the user.
        spare_bytes: the memory that the node would gain by `release`.
    """

    def __init__(self, arrays: Sequence[DecodedArray], storage: CopyStorage) -> None:
        """All ranks, also without arrays."""
        self._arrays = arrays = [array for array in arrays if array.num_bytes]
        self.notes: tuple[str, ...] = ()
        self.spare_bytes = 0
        # Each array has its values, its flags, and one byte for the progress that was last shown.
        lengths = [aligned(array.num_bytes + array.num_pieces + 1) for array in arrays]
        self._num_bytes = sum(lengths)
        try:
            reserved = storage.reserve(self._num_bytes, any(array.is_encrypted for array in arrays))
        except NoRoom as reason:
            self.notes = (self._without_copy(reason),)
            return
        if reserved is None:
            return
        for array, start in zip(arrays, accumulate(lengths, initial=0), strict=False):
            ends = [*accumulate((array.num_bytes, array.num_pieces, 1))]
            values, flags, last_shown, _ = np.split(reserved.memory[start:], ends)
            progress = _Progress(array.name, reserved, last_shown)
            array.memory = CopyMemory(values, flags, reserved.descriptor, start, progress)
        if not reserved.folder and not any(array.needs_copy for array in arrays):
            self.spare_bytes = self._num_bytes
        if self._num_bytes >= NOTED_BYTES:
            place = f"the disk of {reserved.folder}" if reserved.folder else "memory"
            taken = f"{size(self._num_bytes)} of {place}"
            self.notes = (f"{self._names()}: decoded once for each node, into {taken} (data.decoded_copy)",)

    def has_most_of(self, num_values: int) -> bool:
        """Whether the node has decoded more than half of it, and of so many values: it may hold only the labels."""
        copied = [(prod(array.shape), array.memory.flags) for array in self._arrays if array.memory]
        num_decoded = sum(length * np.count_nonzero(flags) / len(flags) for length, flags in copied)
        return bool(2 * num_decoded > max(sum(length for length, _ in copied), num_values))

    def release(self) -> None:
        """Give the memory back, which is free once all ranks have done so. No thread of this rank may be reading."""
        for array in self._arrays:
            array.memory = None
        self._arrays, self.spare_bytes = [], 0

    def give_way(self) -> str:
        """`release` for the sake of the model. Returns a note."""
        reason = NoRoom("it is given up, because the model needs the memory (try data.decoded_copy=disk)")
        note = self._without_copy(reason)
        self.release()
        return note

    def _names(self) -> str:
        """Arrays are called `file: "array"`. Those that follow one of the same file are shown without it."""
        names, last_file = [], ""
        for array in self._arrays:
            file = array.name.rpartition(': "')[0]
            names.append(array.name.removeprefix(f"{file}: ") if file == last_file else array.name)
            last_file = file
        return shown(names)

    def _without_copy(self, reason: NoRoom) -> str:
        if isinstance(reason, UnsuitableDisk):
            return f"{self._names()}: no decoded copy is made: {reason}. Try data.decoded_copy=memory"
        advice = "".join(dict.fromkeys(f". {array.advice}" for array in self._arrays if array.advice))
        return f"{self._names()}: no room for a decoded copy of {size(self._num_bytes)} on each node: {reason}{advice}"


def copy_for(settings: Data, sources: Sequence[Source], storage: CopyStorage | None, free_bytes: float) -> DecodedCopy:
    """The copy of a job's sources, if training reads them by row. All ranks; `storage` None: `PrivateStorage`."""
    arrays = [array for source in sources for array in source.decoded_arrays]
    if settings.decoded_copy == "none":
        arrays = []
    elif settings.partition not in ("auto", "batch", "feature") or settings.order == "chunks":
        arrays = [array for array in arrays if array.needs_copy]  # a rank reads only its own rows or chunks
    return DecodedCopy(arrays, storage or PrivateStorage(free_bytes))


class _Progress:
    """Prints each further tenth of an array, from whichever rank reaches it, unless decoding takes only seconds."""

    def __init__(self, name: str, reserved: Reserved, last_shown: np.ndarray) -> None:
        self._name, self._reserved, self._last_shown = name, reserved, last_shown
        self._next_look = 0.0
        # Ranks that wait for this one are not stalled. The threads that read have no `Retries.current`.
        self._note_progress = partial(Retries.current().expect_delay, 0.0)

    def __call__(self, decoded_share: Callable[[], float]) -> None:
        now = time.monotonic()
        if now < self._next_look:
            return
        is_first, self._next_look = not self._next_look, now + _PROGRESS_SECONDS
        self._note_progress()
        tenths = int(10 * decoded_share())
        if self._reserved.shows_progress and not is_first and tenths > self._last_shown[0]:
            self._last_shown[0] = tenths
            log.info("%s: %d%% decoded", self._name, 10 * tenths)
            say(f"hpctrain: {self._name}: {10 * tenths}% decoded", file=sys.stderr)
