"""`SaveLayout`: which rank writes which parts of some arrays into which files. Ranks find that out once."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from hpctrain.checkpoint.snapshot import CheckpointSnapshot, take_snapshot
from hpctrain.comm.communicator import Communicator
from hpctrain.parallel.state import Owners, Segment, find_owners, shards


class SaveLayout:
    """It keeps no array alive."""

    def __init__(self) -> None:
        self._places: object = None
        self._owners: Owners = {}
        self._files: list[str] | None = None

    def snapshot(
        self, comm: Communicator, segments: Iterable[Segment], weights: Collection[str] = ()
    ) -> CheckpointSnapshot:
        """See `take_snapshot`. All ranks."""
        segments = [*segments]
        places = [(segment.place, segment.global_shape, segment.values.dtype) for segment in segments]
        # An optimizer may create state in any step, and on only some ranks.
        if self._files is None or any(comm.gather_objects(places != self._places)):
            self._places, self._files = places, None
            self._owners = find_owners(comm, segments)
        snapshot = take_snapshot(comm, shards(comm, segments, self._owners), weights, self._files)
        self._files = [*snapshot.files]
        return snapshot
