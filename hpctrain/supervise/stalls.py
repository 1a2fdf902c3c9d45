"""`StallCheck`: whether a launch whose processes live has stopped to work."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from hpctrain.base.fresh_files import afresh, version_of
from hpctrain.comm.flight_log import read
from hpctrain.errors import InputError
from hpctrain.launch.supervision import OpenedRun
from hpctrain.run_dir.run_dir import RunDir

_SILENCE = 6  # times comm.stall_seconds without any call of rank 0, for stalls in which nobody is left to report


class StallCheck:
    """Follows the steps and calls of rank 0, and the reports of the ranks' own stall watch."""

    def __init__(self, now: float, patience: float) -> None:
        """`patience` multiplies the time that a stall may take."""
        self._patience = patience
        self._activity: object = None
        self._reports = ""
        self._is_reported = False  # since the last activity
        self._active_at = now

    def silent_seconds(self, now: float) -> float:
        """Since rank 0 last did something."""
        return now - self._active_at

    def cause(self, run: OpenedRun, progress: object, now: float) -> str:
        """Empty unless the run is stalled. `progress` changes with each step."""
        run_dir = RunDir(Path(run.dir))
        calls: object = None
        with suppress(OSError):
            calls = afresh(run_dir.flight(0), is_polled=True).read_bytes()
        with suppress(InputError):
            calls = calls or read(run_dir.node_flights(0)).records
        if (activity := (run.dir, progress, calls)) != self._activity:
            self._activity, self._active_at, self._is_reported = activity, now, False
        if (reports := version_of(run_dir.stalls)) not in (run.old_stalls, self._reports):
            self._reports, self._is_reported = reports, True
        if not run.stall_seconds:
            return ""
        if self._is_reported and self.silent_seconds(now) >= (self._patience - 0.5) * run.stall_seconds:
            return f"stall: {_last_headline(run_dir.stalls)}"
        if self.silent_seconds(now) >= _SILENCE * self._patience * run.stall_seconds:
            return f"stall: rank 0 has made no step and no call for {self.silent_seconds(now):.0f} s"
        return ""


def _last_headline(reports: Path) -> str:
    with suppress(OSError):
        return reports.read_text("utf-8", "replace").rpartition("hpctrain: ")[2].partition("\n")[0].removesuffix(".")
    return f"see {reports}"
