"""A large run that is asked to stop ends right after its checkpoint, so that it is done before its time limit.

It leaves out the hash of the weights, timings of all ranks and pictures, and prunes at its next start.
"""

from __future__ import annotations

from collections.abc import Callable

from hpctrain.checkpoint import manifest
from hpctrain.checkpoint.publish import prune
from hpctrain.checkpoint.storage import Location, Storage
from hpctrain.comm.communicator import Communicator
from hpctrain.errors import CheckpointError

MOST_RANKS, MOST_BYTES = 64, 2**30
"""Of a small run, and of its checkpoint."""


class QuickStop:
    """True, on all ranks, once they have agreed on one."""

    def __init__(self, comm: Communicator, storage: Storage, keep: int, note: Callable[[str], None]) -> None:
        self._comm, self._storage, self._keep, self._note = comm, storage, keep, note
        self._is_agreed = self._has_put_off = False

    def __bool__(self) -> bool:
        return self._is_agreed

    def puts_off_pruning(self, is_asked_to_stop: bool) -> bool:
        """Whether the next save leaves that to `end`. All ranks."""
        self._has_put_off = any(self._comm.gather_objects(is_asked_to_stop))
        return self._has_put_off

    def agree(self) -> None:
        """The run stops on a request, and has its checkpoint. All ranks."""
        self._is_agreed = self._comm.gather_objects(self._comm.rank == 0 and self._is_large())[0]

    def cancel(self) -> None:
        """The request came with the last step, so the run goes on to its end. All ranks."""
        self._is_agreed = False

    def end(self) -> None:
        """Prune, if that was put off and there is time. Any rank."""
        if self._comm.rank == 0 and self._has_put_off and not self:
            self._prune()

    def catch_up(self, loaded: Location) -> None:
        """Prune for an earlier start, unless a checkpoint is newer than the `loaded` one, and damaged. Rank 0."""
        if self._is_large() and loaded in map(self._storage.location, self._newest()):
            self._prune()

    def _newest(self) -> list[str]:
        return manifest.newest_first(self._storage)[:1]

    def _is_large(self) -> bool:
        if self._comm.size > MOST_RANKS:
            return True
        try:
            return any(sum(self._storage.sizes(name).values()) > MOST_BYTES for name in self._newest())
        except OSError:
            return False

    def _prune(self) -> None:
        try:
            prune(self._storage, self._keep)
        except CheckpointError as error:  # it must not keep a stopped run from being continued
            self._note(str(error))
