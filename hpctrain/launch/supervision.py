"""What a supervisor and its ranks tell each other, in files of a folder that lives as long as the supervisor.

orders.json     the supervisor: which launch may run, which runs it continues, and the failures so far
runs-N.json     rank 0 of launch N: the runs that it has opened; a script may have several
progress-N      rank 0 of launch N, after each step: the steps that its last run has made and saved
failure-N.json  the first process of launch N that knows of a failure
origin-N        rank 0 of launch N: a text that changes with the own save that an unchanged script has read
stop.json       the supervisor: a `StopOrder`, for ranks that its signal does not reach, or that still ignore it
marker          rank 0: a link to the file that marks its run directory as supervised
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import socket
import struct
import time
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from functools import cache
from pathlib import Path
from signal import Signals
from typing import Any

from hpctrain.base.fresh_files import afresh
from hpctrain.base.whole_file import read_json_object, write_json
from hpctrain.launch.environment import seconds_after_warning, supervision_variables

_FILES_OF_MPICH = re.compile(r" (/dev/shm/mpich_\w+)$", re.MULTILINE)
PROGRESS = struct.Struct("=qq")
_SECONDS_AFTER_SIGTERM = 10.0  # Slurm kills 30 s later by default; after Ctrl-C a user is waiting


@dataclass
class OpenedRun:
    """What the supervisor needs to know of a run.

    Attributes:
        dir: its directory, absolute.
        old_summary: the `version_of` the summary of an earlier start.
        old_stalls: the same for the reports of stalls.
        stall_seconds: its setting.
        ranks_per_replica: the number of ranks must be a multiple of it.
        imports: modules that a standby launch can import; none if that could change the run.
        private, group, key_file, key_command: its settings.
        statement: the fields of its `Statement`.
        outwaits_stalls: whether it was given comm.stall_action=report.
        has_snapshots: whether it has made or loaded one.
        status: how it has ended, if that has left summary.json as it was.
        is_adopted: whether it is that of an unchanged script.
        resumed_from: for a script that resumes from its own files, a text that changes with them.
    """

    dir: str
    old_summary: str
    old_stalls: str
    stall_seconds: float
    ranks_per_replica: int = 1
    imports: list[str] = field(default_factory=list)
    private: bool = False
    group: str = ""
    key_file: str = ""
    key_command: str = ""
    statement: dict[str, Any] = field(default_factory=dict)
    outwaits_stalls: bool = False
    has_snapshots: bool = False
    status: str = ""
    is_adopted: bool = False
    resumed_from: str = ""


@dataclass
class Orders:
    """The content of orders.json.

    Attributes:
        launch: the number of the one that may run; a standby launch waits for its own.
        began: the start of the supervisor, in seconds since 1970.
        runs: the fields of each `OpenedRun` of earlier launches; the one that was opened last comes last.
        restarts: the fields of each `Restart`, with the directory of the run that it interrupted; empty if none.
        imports: those of `OpenedRun`, for the standby launch.
        job_text: the job file as it was when the command was given; None without one.
        is_requeued: whether Slurm has started the supervisor again.
        debugged_rank, typed: the rank of --debug, and all input for its debugger so far.
    """

    launch: int = 0
    began: float = 0.0
    runs: list[dict[str, Any]] = field(default_factory=list)
    restarts: list[tuple[str, dict[str, Any]]] = field(default_factory=list)
    imports: list[str] = field(default_factory=list)
    job_text: str | None = None
    is_requeued: bool = False
    debugged_rank: int | None = None
    typed: str = ""


@dataclass(frozen=True)
class StopOrder:
    """A stop request.

    Attributes:
        signal: its name.
        deadline: when the job may be killed, in seconds since 1970; 0 if that is not known.
    """

    signal: str
    deadline: float

    @classmethod
    def of(cls, number: Signals) -> StopOrder:
        """For a signal that has just arrived."""
        seconds = seconds_after_warning() if number is Signals.SIGUSR1 else _SECONDS_AFTER_SIGTERM
        return cls(number.name, time.time() + seconds if seconds else 0.0)


@dataclass
class Supervision:
    """The files of one launch.

    Attributes:
        folder: of the files.
        launch: its number, from 1.
        memory: a folder in the memory of each node that outlives the ranks; empty if they will not be started again.
        runs: those that this process has opened.
    """

    folder: Path
    launch: int
    memory: str = ""
    runs: list[OpenedRun] = field(default_factory=list)

    @property
    def progress_file(self) -> Path:
        """It holds `PROGRESS`."""
        return self.folder / f"progress-{self.launch}"

    @property
    def runs_file(self) -> Path:
        """It holds `runs` of rank 0."""
        return self.folder / f"runs-{self.launch}.json"

    @property
    def failure_file(self) -> Path:
        """See `tell_failure`."""
        return self.folder / f"failure-{self.launch}.json"

    @property
    def origin_file(self) -> Path:
        """As `OpenedRun.resumed_from`, for a script whose steps are not seen."""
        return self.folder / f"origin-{self.launch}"

    def snapshots(self, run_dir: Path) -> Path | None:
        """The folder for snapshots of the run in this directory, on this node."""
        name = hashlib.sha256(os.fsencode(run_dir.resolve())).hexdigest()[:16]
        return Path(self.memory, socket.gethostname(), f"run-{name}") if self.memory else None

    def remove_files(self) -> None:
        """When the launch is over."""
        for path in (self.progress_file, self.runs_file, self.failure_file, self.origin_file):
            with suppress(OSError):
                path.unlink()

    def mark(self, marker: Path | None) -> None:
        """Create the file that tells `watch` that a failure is not the end of a run; remove that of an earlier run."""
        link = afresh(self.folder / "marker")
        with suppress(OSError):
            if (earlier := link.readlink()) != marker:
                afresh(earlier).unlink(missing_ok=True)
            link.unlink()
        if marker:
            with suppress(OSError):
                link.symlink_to(marker)
                marker.touch()

    def link_files_of_mpi(self) -> None:
        """MPICH removes its shared memory only at a clean end. By these links `sweep` finds it. Each rank."""
        maps = Path("/proc/self/maps").read_text(errors="replace") if self.memory else ""
        for file in map(Path, set(_FILES_OF_MPICH.findall(maps))):
            with suppress(OSError):  # another rank has made the link
                Path(self.memory, f"launch-{self.launch}", file.name).symlink_to(file)

    def read_orders(self) -> Orders:
        """The newest."""
        return Orders(**_read_news(self.folder / "orders.json"))

    def write_orders(self, orders: Orders) -> None:
        """Only the supervisor."""
        write_json(self.folder / "orders.json", asdict(orders))

    def read_stop(self) -> StopOrder | None:
        """None before a request."""
        fields = _read_news(self.folder / "stop.json")
        return StopOrder(**fields) if fields else None

    def write_stop(self, order: StopOrder) -> None:
        """Only the supervisor."""
        write_json(self.folder / "stop.json", asdict(order))

    def read_origin(self) -> str:
        """Empty if the script has not been seen to read a save."""
        with suppress(OSError):
            return afresh(self.origin_file).read_text(encoding="utf-8")
        return ""

    def read_runs(self) -> list[OpenedRun]:
        """Those of rank 0."""
        return [OpenedRun(**run) for run in _read_news(self.runs_file).get("runs", ())]

    def write_runs(self) -> None:
        """Only rank 0."""
        write_json(self.runs_file, {"runs": [*map(asdict, self.runs)]})

    def read_progress(self) -> tuple[int, int]:
        """The last step that this launch has made, and the last that is saved; 0: none."""
        try:
            step, saved = PROGRESS.unpack(afresh(self.progress_file, is_polled=True).read_bytes())
        except (OSError, struct.error):
            return 0, 0
        return step, saved


def _read_news(path: Path) -> dict[str, Any]:
    return read_json_object(afresh(path, is_polled=True)) or {}


@cache
def supervision() -> Supervision | None:
    """That of this rank; None without a supervisor."""
    folder, launch, memory = supervision_variables()
    return Supervision(afresh(folder), launch, memory) if folder else None


def current_orders() -> Orders | None:
    """Those of this rank's supervisor, if it has one."""
    files = supervision()
    return files.read_orders() if files else None


def tell_failure(cause: str, exit_code: int = 1, *, is_rank_killed: bool = False) -> bool:
    """Launchers do not keep exit codes, and take seconds to end the ranks. Any rank, any thread.

    Returns False if the supervisor has been told of an earlier failure.
    """
    if own := supervision():
        try:
            with own.failure_file.open("x", encoding="utf-8") as file:
                file.write(failure_text(cause, exit_code, is_rank_killed=is_rank_killed))
        except OSError as error:
            return not isinstance(error, FileExistsError)
    return True


def failure_text(cause: str, exit_code: int = 1, *, is_rank_killed: bool) -> str:
    """The content of `Supervision.failure_file`."""
    return json.dumps({"cause": cause, "exit_code": exit_code, "is_rank_killed": is_rank_killed})
