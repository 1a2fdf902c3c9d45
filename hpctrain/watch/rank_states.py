"""State of the ranks of a run, and its stragglers, from the flight records.

A rank with more work than the others, or on a slower node, enters each call last and therefore waits least. Stragglers
are found by the length of their own waits, so that the clocks of several nodes need not agree.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from hpctrain.comm.flight_log import OPEN, FlightLog, Record, read_all
from hpctrain.comm.rank_ranges import named
from hpctrain.errors import InputError
from hpctrain.run_dir.run_dir import RunDir

FILES_AT_ONCE = 64
"""Number of flight records read at a time, of 49 kB each; with more ranks, they are read in turn."""

# a straggler waits at least this much less, and at most this fraction of the median wait
_LEAST_LEAD, _LARGEST_SHARE = 0.1, 0.6
_QUIET_SECONDS = 4.0  # the memory map of a rank that is at work is not read, because that would delay it


@dataclass(frozen=True)
class RankState:
    """State of one rank according to its flight record.

    Attributes:
        doing: its current call; None between two calls.
        since: start of that call, or end of the last one; seconds since 1970 by the clock of its node.
        waiting: share of recent time spent in calls; None if there are too few calls.
        ended: whether it ran on this machine, and no longer writes this record.
        copied: the time of this state, if it is from a copy of the record; else 0.
    """

    rank: int
    host: str
    doing: Record | None
    since: float
    waiting: float | None
    ended: bool
    copied: float = 0.0


class RankReader:
    """Reads the records of all ranks of a run, again and again."""

    def __init__(self, run_dir: RunDir) -> None:
        self._run_dir = run_dir
        self._states: dict[int, RankState] = {}
        self._unread: list[Path] = []

    def look(self, world_size: int) -> list[RankState]:
        """The ranks with records, in order; ranks of an earlier and larger world are omitted."""
        num_read = 0
        for path in self._turn():
            with suppress(InputError):  # not readable from here
                for log in read_all(path):
                    num_read += 1
                    if log.records:
                        self._states[log.rank] = state_of(log, None if log.copied else path)
            if num_read >= FILES_AT_ONCE:
                break
        return [self._states[rank] for rank in sorted(self._states) if rank < world_size]

    def _turn(self) -> Iterator[Path]:
        self._unread = self._unread or self._run_dir.flights()[::-1]
        while self._unread:
            yield self._unread.pop()


def state_of(log: FlightLog, path: Path | None = None) -> RankState:
    """The state of a rank from its flight record, which must not be empty, and is in the file `path`."""
    inside = next((record for record in log.records if record.ended == OPEN), None)
    since = inside.started if inside else max(max(record.started, record.ended) for record in log.records)
    is_quiet = time.time() - since > _QUIET_SECONDS
    ended = log.host == socket.gethostname()[:63] and not _is_recording(log.pid, path if is_quiet else None)
    return RankState(log.rank, log.host, inside, since, _share_of_waiting(log.records), ended, log.copied)


def _is_recording(pid: int, path: Path | None) -> bool:
    """Whether the process exists and has mapped `path`: its id may be in use again, or the file may be a copy."""
    if path is None:
        return os.path.exists(f"/proc/{pid}")
    try:
        inode, name = b"%d" % path.stat().st_ino, os.fsencode(path.resolve())
        with open(f"/proc/{pid}/maps", "rb") as maps:
            # A container has other paths, and an overlay file system other inodes.
            return any(line.split()[4] == inode or line.rstrip().endswith(name) for line in maps if b".flight" in line)
    except OSError:  # it has ended, or is another user's
        return os.path.exists(f"/proc/{pid}")


def _share_of_waiting(records: Sequence[Record]) -> float | None:
    """Seconds in calls divided by all seconds, from the first recorded call to the end of the last."""
    done = sorted((record.started, record.ended) for record in records if record.ended > 0)
    if len(done) < 4:
        return None
    inside, covered = 0.0, done[0][0]
    for started, ended in done:  # calls may be nested
        inside += max(0.0, ended - max(started, covered))
        covered = max(covered, ended)
    seconds = covered - done[0][0]
    return inside / seconds if seconds > 0 else None


def stragglers(states: Sequence[RankState]) -> list[RankState]:
    """The ranks that wait much less than most, the least first: the others wait for them."""
    shares = [state.waiting for state in states if state.waiting is not None]
    middle = median(shares) if shares else 0.0
    found = [
        (state.waiting, state)
        for state in states
        if state.waiting is not None
        and state.waiting < middle - _LEAST_LEAD
        and state.waiting < _LARGEST_SHARE * middle
    ]
    return [state for _, state in sorted(found, key=lambda entry: (entry[0], entry[1].rank))]


def verdict(states: Sequence[RankState]) -> str:
    """The stragglers in one line; empty without any."""
    slow = stragglers(states)
    if not slow:
        return ""
    others = [state.waiting for state in states if state.waiting is not None and state not in slow]
    of_slow = [state.waiting for state in slow if state.waiting is not None]
    return (
        f"{named(state.rank for state in slow)} {'waits' if len(slow) == 1 else 'wait'} {median(of_slow):.0%} of the "
        f"time, the others {median(others):.0%}: they wait for {'it' if len(slow) == 1 else 'these'}"
    )
