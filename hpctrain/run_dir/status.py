"""How a run has ended, by the files in its directory. All that show or decide on a status ask here.

A start removes summary.json with its first step. But earlier releases left it, and a copy or a backup may bring it
back. So a summary only counts if no other file shows a later training. The times of files are never used.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from hpctrain.base.fresh_files import afresh
from hpctrain.base.whole_file import read_json_object
from hpctrain.checkpoint import manifest
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.run_dir.run_log import RunLog, RunStart

_FAILED_RANK = re.compile(r"rank (\d{1,9}): ")


@dataclass(frozen=True)
class RunStatus:
    """The state of a run at one moment.

    Attributes:
        summary: the content of summary.json; None if the newest training has written none: it goes on, or was killed.
        header: the content of run.json; None before training begins.
    """

    summary: dict[str, Any] | None
    header: dict[str, Any] | None

    @property
    def name(self) -> str:
        """One of "completed", "preempted" and "failed"; empty without a summary."""
        return str((self.summary or {}).get("status", ""))

    @property
    def error(self) -> str:
        """Why the run has failed or stopped; empty if its summary does not say."""
        return str((self.summary or {}).get("error", ""))

    @property
    def start(self) -> str:
        """A text that differs between the starts that have trained the run; empty if none has."""
        return str((self.header or {}).get("startup_seconds", ""))  # no two starts take exactly as long


def read_status(run_dir: RunDir, newest_start: Callable[[int], RunStart] | None = None) -> RunStatus:
    """`newest_start` gives that in the log of a rank, for a caller that follows the logs itself."""

    def read_log(rank: int) -> RunStart:
        return RunLog(run_dir.rank_log(rank)).newest_start()

    afresh(run_dir.checkpoints)
    # In this order, the summary is never older than the run.json that it is compared with.
    header = read_json_object(run_dir.begin)
    summary = read_json_object(run_dir.summary)
    if summary is None or _has_later_checkpoint(run_dir, summary):
        return RunStatus(None, header)
    if header and not _is_of_newest_start(summary, header, newest_start or read_log):
        return RunStatus(None, header)
    return RunStatus(summary, header)


def _has_later_checkpoint(run_dir: RunDir, summary: Mapping[str, Any]) -> bool:
    steps = summary.get("steps")
    if not isinstance(steps, int) or summary.get("status") == "failed":  # a supervisor may then save a snapshot
        return False
    storage = run_dir.storage
    if all(int(manifest.step_of(name)) <= steps for name in storage.names()):
        return False
    # After a roll-back by an early release, the checkpoint with the highest step is not the newest.
    complete = (name for name in manifest.newest_first(storage) if manifest.is_complete(storage, name))
    return int(manifest.step_of(next(complete, manifest.name_of(0)))) > steps


def _is_of_newest_start(
    summary: Mapping[str, Any], header: Mapping[str, Any], newest_start: Callable[[int], RunStart]
) -> bool:
    if "startup_seconds" in summary:
        if header.get("startup_seconds") in (None, summary["startup_seconds"]):
            return True
        # A start without steps keeps the times of the one before.
        had_no_steps_left = summary.get("steps", -1) == header.get("first_step") == header.get("total_steps")
        return had_no_steps_left or newest_start(0).has_training_ended

    failed = _FAILED_RANK.match(str(summary.get("error")))
    if not failed:
        return True
    start, rank = newest_start(0), int(failed[1])
    if start.number <= 1 or start.has_ended:
        return True
    return rank < start.world_size and newest_start(rank).has_failed
