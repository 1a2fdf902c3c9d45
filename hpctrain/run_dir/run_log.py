"""Reads the log of a rank: when the run was last started, and what has happened since.

The times of files say nothing about a run, because copying, unpacking and `touch` change them. The log has the order
of events and their times in its lines, for every start of the run:

    2026-11-21 10:15:30.144+01:00 INFO rank 0 of 2 on node1       a start
    2026-11-21 10:15:31.243+01:00 INFO RunInfo(name=...           training begins
    2026-11-21 10:15:40.001+01:00 WARNING note: ...
    2026-11-21 10:15:50.280+01:00 INFO completed after step 23    summary.json is written; or "preempted"

A failure is a line with ERROR, or a traceback. A time without a zone is taken as local.
"""

from __future__ import annotations

import re
from collections import deque
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path

from hpctrain.base.notes import WARNING_LABEL
from hpctrain.run_dir.tail import Tail

NOTE = "note: "
"""Prefix of a note in the log."""

_MOST_NOTES = 20
_LINE = re.compile(r"(\d{4}-\d\d-\d\d \S+) (INFO|WARNING|ERROR) (.*)")
_START = re.compile(r"rank \d+ of (\d{1,9}) on ")
_END = re.compile(r"(completed|preempted) after step ")


@dataclass
class RunStart:
    """One start of a run, as one rank has logged it. Times are seconds since 1970; 0: unknown.

    Attributes:
        number: from 1; 0 if the log has no start.
        world_size: number of ranks.
        started, heard: times of its first and its newest line.
        has_begun, has_ended, has_failed: whether training has begun; has ended with a summary; the rank has failed.
        has_training_ended: whether the last start that has begun training, this one or an earlier one, has ended.
        notes: the newest ones, oldest first.
        warnings: the ids of all.
        stall: time and text of the newest stall that this rank has reported.
    """

    number: int = 0
    world_size: int = 0
    started: float = 0.0
    heard: float = 0.0
    has_begun: bool = False
    has_ended: bool = False
    has_failed: bool = False
    has_training_ended: bool = False
    notes: deque[str] = field(default_factory=lambda: deque(maxlen=_MOST_NOTES))
    warnings: set[str] = field(default_factory=set)
    stall: tuple[float, str] = (0.0, "")


class RunLog:
    """Follows the log of one rank, in memory that does not grow with it."""

    def __init__(self, path: Path) -> None:
        self._tail = Tail(path)
        self._start = RunStart()

    def newest_start(self) -> RunStart:
        """Read the new lines."""
        for block in self._tail.blocks():
            if self._tail.begins:
                self._start = RunStart()
            for line in block.decode(errors="replace").split("\n"):
                if found := _LINE.match(line):
                    self._add(*found.groups())
                elif line.startswith(("Traceback ", "hpctrain.errors.")):
                    self._start.has_failed = True
        return self._start

    def _add(self, time: str, level: str, message: str) -> None:
        moment = self._start.heard
        with suppress(ValueError, OverflowError):
            moment = datetime.fromisoformat(time).timestamp()
        if found := _START.match(message):
            has_ended = self._start.has_training_ended
            self._start = RunStart(self._start.number + 1, int(found[1]), moment, has_training_ended=has_ended)
        start = self._start
        start.heard = moment
        start.warnings.update(WARNING_LABEL.findall(message))
        if level == "ERROR" and message.startswith("rank ") and " has waited for " in message:
            start.stall = moment, message  # the run may go on
        elif level == "ERROR":
            start.has_failed = True
        elif message.startswith(NOTE):
            start.notes.append(message.removeprefix(NOTE))
        elif message.startswith("RunInfo("):
            start.has_begun = True
            start.has_training_ended = False
        elif _END.match(message):
            start.has_ended = True
            start.has_training_ended |= start.has_begun
