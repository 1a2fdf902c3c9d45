"""Rank status: the current call and stack of one rank, as one short message."""

from __future__ import annotations

import gc
import json
import sys
import threading
from collections.abc import Mapping, Sequence
from dataclasses import astuple, dataclass, field, replace
from typing import TYPE_CHECKING

from hpctrain.comm.call_site import place, stack, user_frame
from hpctrain.comm.flight_log import OPEN, FlightLog, Record, is_cut

if TYPE_CHECKING:
    from hpctrain.comm.flight_recorder import FlightRecorder

NUM_BYTES = 2048
"""Size of the message: small enough that MPI libraries send it immediately, without asking the receiver."""

_LONG_SECONDS = 2.0
_MOST_GROUPS = 16
_LONGEST_ERROR = 160  # characters
_MOST_CALLS = 3  # maximum number of calls of each kind in a message
_READING_FRAMES = threading.RLock()


def main_thread_stack() -> tuple[str, list[str]]:
    """The `place` of its `user_frame`, and its `stack`. Any thread.

    Python 3.11 may collect garbage while it creates the object for a frame. If a finalizer then lets the main thread
    run, that frame is gone, and the process crashes. The threshold stops collections, since other code switches
    `gc.disable` on and off in the main thread.
    """
    with _READING_FRAMES:
        thresholds = gc.get_threshold()
        gc.set_threshold(0)
        try:
            frame = sys._current_frames()[threading.main_thread().ident or 0]
            return place(user_frame(frame)), stack(frame)
        finally:
            gc.set_threshold(*thresholds)


@dataclass(frozen=True)
class RankStatus:
    """Status of one rank at one moment.

    Attributes:
        rank: in the world.
        time: seconds since 1970 by the clock of that rank, as in its flight record.
        inside: its open calls, outermost first; then the operation that its GPU waits for.
        last: its last collective of each group, open or completed.
        place: the user's function that its main thread executes; "": unknown.
        stack: of its main thread, outermost first; empty: unknown.
        ended: whether its program has ended.
        delayed_until: the time until which it may have to wait for its data.
        failure: see `FlightRecorder`.
        num_calls: number of collectives that it has begun, by group; only of a rank that divides the model of a loop.
        device_error: an asynchronous error of NCCL.
    """

    rank: int
    time: float
    inside: Sequence[Record]
    last: Sequence[Record]
    place: str = ""
    stack: Sequence[str] = ()
    ended: bool = False
    delayed_until: float = 0.0
    failure: str = ""
    num_calls: Mapping[str, int] = field(default_factory=dict)
    device_error: str = ""

    @property
    def is_urgent(self) -> bool:
        """Whether the rank has ended or failed, or has been in a call for seconds, so that others may wait in vain."""
        is_waiting = any(self.time - call.started > _LONG_SECONDS for call in self.inside)
        return self.ended or bool(self.device_error) or is_waiting

    @classmethod
    def of_log(cls, log: FlightLog, moment: float) -> RankStatus:
        """The status according to the flight record of a rank."""
        last: dict[str, Record] = {}
        for record in log.records:
            if record.number and record.number >= last.get(record.group, record).number:
                last[record.group] = record
        inside = [record for record in log.records if record.ended == OPEN]
        newest = sorted(last.values(), key=lambda record: record.index)[-_MOST_CALLS:]
        return cls(log.rank, moment, inside[:_MOST_CALLS], newest)

    @classmethod
    def own(cls, recorder: FlightRecorder, ended: bool) -> RankStatus:
        """The status of this process. Any thread may call it."""
        user_place, frames = main_thread_stack()
        status = cls.of_log(recorder.log(), recorder.now())
        status = replace(status, place=user_place, stack=frames)
        status = replace(status, failure=recorder.failure, num_calls=recorder.num_calls(_MOST_GROUPS))
        awaited, error = recorder.on_device()
        inside = [*status.inside, awaited] if awaited else status.inside
        status = replace(status, inside=inside, device_error=error[:_LONGEST_ERROR])
        return replace(status, ended=ended, delayed_until=recorder.delayed_until)

    def encode(self) -> bytes:
        """A message of `NUM_BYTES`; outer frames of a long stack and inner calls are dropped if it is too long."""
        shortened = self
        while len(text := json.dumps(astuple(shortened)).encode()) > NUM_BYTES:
            if shortened.stack:
                shortened = replace(shortened, stack=shortened.stack[1:])
            elif shortened.num_calls or shortened.failure:
                shortened = replace(shortened, num_calls={}, failure="")
            else:
                shortened = replace(shortened, inside=shortened.inside[:1], last=shortened.last[:-1])
        return text.ljust(NUM_BYTES)

    @classmethod
    def decode(cls, message: bytes) -> RankStatus:
        """The inverse of `encode`."""
        rank, moment, inside, last, *rest = json.loads(message)
        return cls(rank, moment, [Record(*fields) for fields in inside], [Record(*fields) for fields in last], *rest)

    def has_not_begun(self, call: Record) -> bool:
        """Whether it is known that this rank belongs to the group of a collective, and has not called it."""
        return not is_cut(call.group) and self.num_calls.get(call.group, call.number) < call.number

    def last_of(self, group: str) -> Record | None:
        """Its last collective of that group; None: unknown."""
        return next((record for record in self.last if record.group == group), None)
