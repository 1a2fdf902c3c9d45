"""The available schedules, by the name used in the settings."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from hpctrain.errors import SettingsError
from hpctrain.layout.schedules.gpipe_1f1b import gpipe, interleaved_1f1b, one_forward_one_backward
from hpctrain.layout.schedules.schedule import Schedule
from hpctrain.layout.schedules.zero_bubble import zb_v, zero_bubble

# Called with the numbers of stages, micro-batches, and chunks on each stage (0: the default of the schedule).
Kind = Callable[[int, int, int], Schedule]


def _always(num_chunks: int, schedule: Callable[[int, int], Schedule]) -> Kind:
    """A schedule with a fixed number of chunks on each stage; raises SettingsError if another is requested."""

    def of_that_many(stages: int, micro_batches: int, chunks: int) -> Schedule:
        if chunks not in (0, num_chunks):
            raise SettingsError(
                f"parallel.chunks is {chunks}, but this schedule needs {num_chunks} on each stage: set "
                f'parallel.chunks={num_chunks}, or parallel.schedule="interleaved_1f1b"'
            )
        return schedule(stages, micro_batches)

    return of_that_many


SCHEDULES: Mapping[str, Kind] = {
    "gpipe": _always(1, gpipe),
    "1f1b": _always(1, one_forward_one_backward),
    "interleaved_1f1b": lambda stages, micro_batches, chunks: interleaved_1f1b(stages, micro_batches, chunks or 2),
    "zero_bubble": _always(1, zero_bubble),
    "zb_v": _always(2, zb_v),
}
