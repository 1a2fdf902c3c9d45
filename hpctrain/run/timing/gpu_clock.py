"""`GpuClock`: how a GPU spends its time, from events that are read only after it has reached them.

    host   ─ compute ─ optimizer ─ waits for the loss ──────────────┤
    GPU      ├─ compute ───────────┼─ communication ─┼─ optimizer ─┤

The host only queues work, so its own clock would give all time to the section in which it waits.
"""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from hpctrain.comm.traffic_counter import TrafficCounter
from hpctrain.run.gpu import Gpu

_MANY_EVENTS = 1024  # then they are read at once: a script need not end its steps


@dataclass(slots=True)
class Moment:
    """A point in a rank's work: its `time.perf_counter`, and the seconds of communication until then."""

    time: float
    communicated: float


@dataclass(slots=True)
class _Mark:
    event: Any
    section: str  # that ends here
    on_host: Moment
    on_gpu: Moment


class GpuClock:
    """Time in which the GPU has no work counts for what the host does meanwhile, such as reading data."""

    def __init__(self, gpu: Gpu, traffic: TrafficCounter) -> None:
        self._gpu, self._traffic, self._section = gpu, traffic, "other"
        self.restart()

    def restart(self) -> None:
        """Forget all earlier time, and follow the current stream."""
        self._stream = self._gpu.stream()
        self._marks: deque[_Mark] = deque()  # the last one that was read, and all later ones
        self._seconds: defaultdict[str, float] = defaultdict(float)
        self._shares = {"compute": 1.0}
        self.mark()

    def mark(self) -> Moment:
        """The end of the work that is queued so far. It has the times of the GPU once `read` has come to it."""
        if len(self._marks) > _MANY_EVENTS:
            self.read()
        now, communicated = time.perf_counter(), self._traffic.seconds
        mark = _Mark(self._gpu.record(self._stream), self._section, Moment(now, communicated), Moment(now, 0.0))
        self._marks.append(mark)
        return mark.on_gpu

    def switch(self, name: str) -> str:
        """Count the work that is queued from now on as `name`. Returns the section so far."""
        self.mark()
        ended, self._section = self._section, name
        return ended

    @contextmanager
    def section(self, name: str) -> Iterator[None]:
        """`switch` for a block."""
        outer = self.switch(name)
        try:
            yield
        finally:
            self.switch(outer)

    def read(self) -> None:
        """Add the time up to the last event that the GPU has reached."""
        marks = self._marks
        while len(marks) > 1 and self._gpu.has_reached(marks[1].event):
            begin, end = marks.popleft(), marks[0]
            seconds = waited = self._gpu.seconds(begin.event, end.event)
            if end.section != "communication":  # messages of the host cost nothing while the GPU has earlier work
                backlog = begin.on_gpu.time - begin.on_host.time
                waited = min(max(end.on_host.communicated - begin.on_host.communicated - backlog, 0.0), seconds)
            self._seconds["communication"] += waited
            self._seconds[end.section] += seconds - waited
            end.on_gpu.communicated = begin.on_gpu.communicated + waited
            # These bounds keep the two clocks from drifting apart.
            end.on_gpu.time = min(max(begin.on_gpu.time + seconds, end.on_host.time), time.perf_counter())

    def shares(self) -> Mapping[str, float]:
        """Of each section in the time that the GPU has completed since the last call; if there is none, as before.

        After a `switch`.
        """
        self.read()
        if total := sum(self._seconds.values()):
            self._shares = {name: seconds / total for name, seconds in self._seconds.items()}
        self._seconds.clear()
        return self._shares
