"""Run snapshot: the contents of the files of a run at one moment. They may be missing, old or half written."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from functools import cached_property
from pathlib import Path
from statistics import median
from typing import Any

from hpctrain.base.fresh_files import afresh
from hpctrain.base.notes import WARNING_LABEL, warning_ids
from hpctrain.errors import HpctrainError, Preempted
from hpctrain.run.reporters.metric_curves import is_step
from hpctrain.run.reporters.metric_history import MetricHistory
from hpctrain.run.reporters.reporter import RunInfo
from hpctrain.run_dir.restarts import RestartHistory
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.run_dir.run_log import RunLog, RunStart
from hpctrain.run_dir.status import read_status
from hpctrain.watch.rank_states import FILES_AT_ONCE, RankReader, RankState

SILENT_SECONDS = 60.0
"""Seconds without a sign of life after which a run counts as silent."""

MOST_LINES = 2000
"""Number of steps, and of evaluations, from which the curves are drawn: several for each column of dots."""

_LINES_FOR_SPEED = 5
_CODES = {"completed": 0, "preempted": Preempted.exit_code}
_SECONDS_TO_DIE = 5.0  # maximum time between the end of all ranks and the summary
_SECONDS_TO_RESTART = 3600.0  # a supervisor that is lost with its node leaves its marker


@dataclass(frozen=True)
class RunSnapshot:
    """State of a run at one moment.

    Attributes:
        info: content of run.json; None before training begins.
        lines: lines of metrics.jsonl; of a long run an even sample, and the newest.
        summary: content of summary.json; None while the run continues.
        notes: notes of the run, oldest first.
        stall: first line of the newest stall report; "" without one.
        ranks: states of the ranks with flight records in this directory.
        now, heard: time of this snapshot, and of the last sign of life of the run; seconds since 1970.
        world_size: number of ranks of the newest start; 0: unknown.
        history: content of restarts.json.
        is_supervised: whether a supervisor would start the run again.
        warnings: the ids of those of all starts.
    """

    run_dir: RunDir
    info: RunInfo | None
    lines: Sequence[Mapping[str, Any]]
    summary: Mapping[str, Any] | None
    notes: Sequence[str]
    stall: str
    ranks: Sequence[RankState]
    now: float
    heard: float
    world_size: int = 0
    history: RestartHistory | None = None
    is_supervised: bool = False
    warnings: Sequence[str] = ()

    @property
    def status(self) -> str:
        """The status in the summary, or "not begun", "running", "silent", "killed", "restarting"."""
        if self.summary is not None or self._is_gone:
            ended = "killed" if self.summary is None else str(self.summary.get("status", "failed"))
            goes_on = self.is_supervised and ended not in _CODES and self.now - self.heard < _SECONDS_TO_RESTART
            return "restarting" if goes_on else ended
        if self.heard and self.now - self.heard > SILENT_SECONDS:
            return "silent"
        return "running" if self.info else "not begun"

    @property
    def is_adopted(self) -> bool:
        """Whether it is the run of an unchanged script."""
        return bool(self.info and self.info.is_adopted)

    @property
    def exit_code(self) -> int | None:
        """Exit code of the run: 0 completed, 75 preempted, 1 anything else; None while it runs."""
        if (self.summary is None and not self._is_gone) or self.status == "restarting":
            return None
        return _CODES.get(self.status, HpctrainError.exit_code)

    @cached_property
    def steps(self) -> list[Mapping[str, Any]]:
        """The lines of steps."""
        return [line for line in self.lines if is_step(line)]

    @property
    def step(self) -> int:
        """Number of completed steps, as far as it was written."""
        if self.is_adopted and self.summary and "steps" in self.summary:  # it may be ended between two lines
            return int(self.summary["steps"])
        first = self.info.first_step if self.info else 0
        return max(first, int(self.lines[-1]["step"])) if self.lines else first

    @property
    def epoch(self) -> int:
        """The current epoch, from 1; 0 if the run has none. Those of a script need not have equally many steps."""
        if self.info is None:
            return 0
        if self.info.how_to_continue or not self.info.total_steps:
            epoch = max((int(line.get("epoch", 0)) for line in self.steps[-1:] or self.lines[-1:]), default=0)
        else:
            epoch = int(self.step / self.info.total_steps * self.info.epochs)
        return min(epoch + 1, self.info.epochs)

    @cached_property
    def seconds(self) -> dict[str, float]:
        """Seconds of a step of rank 0 by section, mean over the newest lines."""
        newest = self.steps[-_LINES_FOR_SPEED:]
        names = dict.fromkeys(name for line in newest for name in line["seconds"])
        return {name: sum(line["seconds"].get(name, 0.0) for line in newest) / len(newest) for name in names}

    @property
    def seconds_left(self) -> float | None:
        """Remaining training time, without evaluations and checkpoints; None if it is unknown."""
        seconds = sum(self.seconds.values())
        total = self.info.total_steps if self.info else 0
        return max(total - self.step, 0) * seconds if total and seconds else None

    @property
    def goodput(self) -> float | None:
        """That of the summary; until the end an estimate, by the median time of a step."""
        if self.exit_code is not None:
            return (self.summary or {}).get("goodput")
        if not (self.history and self.is_supervised and self.steps):
            return None
        seconds = (self.step - self.history.first_step) * median(sum(line["seconds"].values()) for line in self.steps)
        return seconds / max(self.now - self.history.began, seconds) if seconds > 0 else None

    @property
    def _is_gone(self) -> bool:
        """Whether all ranks, on this machine, have ended without a summary."""
        states = self.ranks if len(self.ranks) >= min(self.world_size, FILES_AT_ONCE) else ()
        return bool(states) and all(state.ended for state in states) and self.now - self.heard > _SECONDS_TO_DIE


class Watcher:
    """Reads the files of a run repeatedly, in memory that does not grow with the run. Nothing is read twice.

    The state of the run follows from the contents of its files, so that a copy has the same.
    """

    def __init__(self, run_dir: RunDir) -> None:
        self._run_dir = run_dir
        self._metrics = MetricHistory(run_dir.metrics, MOST_LINES)
        self._logs: dict[int, RunLog] = {}
        self._ranks = RankReader(run_dir)
        self._grown = 0.0

    def look(self) -> RunSnapshot:
        """Take a snapshot of the run."""
        afresh(self._run_dir.logs)
        is_supervised = self._run_dir.supervised.exists()  # first: the last summary is written before it goes
        start = self._newest_start(0)  # before the summary, which must not be older than the log
        status = read_status(self._run_dir, lambda rank: self._newest_start(rank) if rank else start)
        info = _info(status.header)
        lines = self._metrics.read()
        world_size = start.world_size or (info.world_size if info else 0)
        ranks = self._ranks.look(world_size)
        now = time.time()
        if self._metrics.has_grown:
            self._grown = now
        # A log without time zones that was written further east seems to lie in the future.
        logged = start.heard if start.heard < now + SILENT_SECONDS else 0.0
        heard = max(logged, self._grown, *(state.since for state in ranks))
        last = self._newest_start(max(world_size - 1, 0))  # reports stalls if rank 0 cannot
        stalled, stall = max(start.stall, last.stall)
        notes = [*(info.notes if info else ()), *start.notes]
        of_notes = WARNING_LABEL.findall("\n".join(map(str, notes)))
        snapshot = RunSnapshot(
            run_dir=self._run_dir,
            info=info,
            lines=lines,
            summary=status.summary,
            notes=notes,
            warnings=sorted({*of_notes, *start.warnings, *warning_ids(status.summary or {})}),
            stall=stall and f"{time.strftime('%H:%M:%S', time.localtime(stalled))} {stall}",
            ranks=ranks,
            now=now,
            heard=heard or _file_time(self._run_dir),
            world_size=world_size,
            history=RestartHistory.read(self._run_dir),
            is_supervised=is_supervised,
        )
        return replace(snapshot, summary=None) if _starts_again(snapshot, start) else snapshot

    def _newest_start(self, rank: int) -> RunStart:
        if rank not in self._logs:
            self._logs[rank] = RunLog(self._run_dir.rank_log(rank))
        return self._logs[rank].newest_start()


def _starts_again(snapshot: RunSnapshot, start: RunStart) -> bool:
    """Whether a job is about to continue a run that has ended. If it never gets to train, the earlier end holds."""
    is_starting = start.number > 1 and not (start.has_begun or start.has_failed or start.has_ended)
    has_lost_ranks = any(state.ended and state.since >= start.started for state in snapshot.ranks)
    return is_starting and not has_lost_ranks and snapshot.now - snapshot.heard <= SILENT_SECONDS


def _file_time(run_dir: RunDir) -> float:
    """The last write, for a run whose logs were removed: nothing else then has a time."""
    times = [0.0]
    for path in (run_dir.begin, run_dir.metrics):
        with suppress(OSError):
            times.append(path.stat().st_mtime)
    return max(times)


def _info(content: dict[str, Any] | None) -> RunInfo | None:
    """From the content of run.json; None if required fields are missing."""
    names = [field.name for field in fields(RunInfo)]
    known = {name: content[name] for name in names if name in content} if content else {}
    try:
        return RunInfo(**{**known, "run_dir": Path(known["run_dir"]), "notes": tuple(known["notes"])})
    except (KeyError, TypeError):
        return None
