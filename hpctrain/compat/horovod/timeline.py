"""Horovod's timeline: a row for each tensor, with what it waited for and how long it travelled, as rank 0 sees it.

allreduce.gradient.0.weight   | NEGOTIATE_ALLREDUCE   0  2    1 | ALLREDUCE |     rank 1 was last
allreduce.gradient.0.bias       | NEGOTIATE_ALLREDUCE  2 0    1 | ALLREDUCE |
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import TypeVar

from hpctrain.base.whole_file import write_json
from hpctrain.comm.communicator import Steps
from hpctrain.comm.trace_json import Trace, trace_json

T = TypeVar("T")

_CYCLES = "cycles"  # name of the row


class HorovodTimeline:
    """The events recorded between `start` and `stop`; outside of these its methods do nothing."""

    def __init__(self) -> None:
        self._path = Path()
        self._trace: Trace | None = None
        self._marks_cycles = False

    @property
    def is_on(self) -> bool:
        """Whether events are recorded."""
        return self._trace is not None

    def start(self, path: Path, marks_cycles: bool) -> None:
        """Start a file, after writing the current one. Raises HpctrainError if it cannot be written."""
        self.stop()
        write_json(path, trace_json([], []))  # a wrong path is reported now, not at the end
        self._path, self._trace, self._marks_cycles = path, Trace(), marks_cycles

    def stop(self) -> None:
        """Write the file."""
        trace, self._trace = self._trace, None
        if trace is not None:
            rows = [*dict.fromkeys(section.row for section in trace.sections)]
            begun = min((section.start for section in trace.sections), default=time.perf_counter())
            since_epoch = {"start_time_since_epoch_in_micros": round(1e6 * (time.time() - time.perf_counter() + begun))}
            write_json(self._path, trace_json([trace.sections], [0.0], rows) | {"otherData": since_epoch})

    def mark_ready(self, name: str, rank: int) -> None:
        """Record that `rank` has submitted the tensor `name`."""
        if self._trace is not None:
            self._trace.add(f"{rank}", time.perf_counter(), 0.0, name)

    def mark_cycle(self) -> None:
        """Record a round in which ranks exchange names."""
        if self._trace is not None and self._marks_cycles:
            self._trace.add("CYCLE_START", time.perf_counter(), 0.0, _CYCLES)

    def timed(self, name: str, kind: str, submitted: float, steps: Steps[T]) -> Steps[T]:
        """These steps of a collective on `name`, with a record of their start and end, and of the time of
        submission.
        """
        if self._trace is None:
            return steps
        begun = time.perf_counter()
        self._trace.add(f"NEGOTIATE_{kind.upper()}", submitted, begun - submitted, name)
        return self._until_done(name, kind, begun, steps)

    def _until_done(self, name: str, kind: str, begun: float, steps: Steps[T]) -> Steps[T]:
        result = yield from steps
        if self._trace is not None:
            self._trace.add(kind.upper(), begun, time.perf_counter() - begun, name)
        return result


TIMELINE = HorovodTimeline()
"""The timeline of this process."""
