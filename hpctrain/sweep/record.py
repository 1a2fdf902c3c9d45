"""The folder of a sweep: sweep.json, which lists its runs, results.csv, runs/NAME/ and logs/NAME.log."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from pydantic import BaseModel, Field

from hpctrain.base.fresh_files import afresh
from hpctrain.base.whole_file import read_json_object, write_json
from hpctrain.errors import HpctrainError, InputError
from hpctrain.job.record import read_record
from hpctrain.migrations.sweep import FORMAT, READ_FORMATS, migrated
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.run_dir.status import RunStatus, read_status
from hpctrain.sweep.values import PLACEHOLDER, Values, branched_checkpoint, changes_results, recorded_settings

if TYPE_CHECKING:
    from hpctrain.sweep.grid import Point

SWEEP = "sweep.json"


class SweepRun(BaseModel):
    """An entry of sweep.json; see `Point`.

    Attributes:
        status, error: of the program, which may fail before or after its run. `SweepRecord.update` corrects them.
        state: the `SweepRecord.state_of` the run when that program ended; None if it is not known.
        origin: that of its `Point`; empty if it is not known.
        data: a checksum of the files at each of its data paths when it began; empty if that is not known.
    """

    name: str = Field(pattern=r"^[0-9]+-[\w.-]*$")
    swept: dict[str, int | float | str]
    settings: dict[str, int | float | str]
    status: Literal["waiting", "unfinished", "completed", "failed"] = "waiting"
    error: str = ""
    state: str | None = None
    origin: str = ""
    data: dict[str, int] = {}

    @property
    def script(self) -> list[str]:
        """Its command line, with placeholders; empty for a job."""
        return shlex.split(str(self.settings.get("script", "")))

    @property
    def hpctrain_settings(self) -> Values:
        """The settings and swept values, without the placeholders of a script, whose names may be any."""
        placeholders = PLACEHOLDER.findall(" ".join(self.script))
        return {name: value for name, value in {**self.settings, **self.swept}.items() if name not in placeholders}


class SweepRecord:
    """The runs of all grids that a folder has had.

    Attributes:
        differences: notes on how further runs differ from those of the release that began the sweep.
    """

    def __init__(self, folder: Path) -> None:
        """Read the folder, which may be new. Raises InputError if it holds something else."""
        self.folder = folder
        self.runs: list[SweepRun] = []
        self.differences: list[str] = []
        path = afresh(folder) / SWEEP
        if not path.exists():
            if folder.is_file() or any(folder.glob("[!.]*")):
                raise InputError(f"{folder} is occupied, and has no {SWEEP}: give the sweep a new folder with --out")
            return
        content = read_json_object(path) or {}
        if content.get("format", FORMAT) not in READ_FORMATS:
            raise InputError(f"{path} has format {content['format']!r}, not {FORMAT}: install a newer hpctrain")
        try:
            content = migrated(content)
            self.runs = [SweepRun.model_validate(entry) for entry in content["runs"]]
        except (AttributeError, KeyError, TypeError, ValueError):
            raise InputError(f"{path} is damaged or unreadable: restore it; the runs are in {folder}/runs") from None
        self.differences = content.get("differences", [])
        for run in self.runs:
            self.update(run)

    def update(self, run: SweepRun) -> None:
        """Take the status from the run's directory, in which anybody may have trained, or removed files."""
        if run.status == "waiting" and not self.run_dir(run).job.exists():
            return
        statuses = self._statuses(run)
        names = {status.name for status in statuses}
        is_as_left = run.state in (None, self.state_of(run))
        if run.script:
            # Only its exit code shows whether it has made all its runs. It may have given up some, after a restart.
            has_all_runs = "completed" in names and (len(names) == 1 or is_as_left)
            has_opened_none = run.state == "" and is_as_left
            is_completed = run.status == "completed" and (has_all_runs or has_opened_none)
        else:
            is_completed = names == {"completed"}

        if is_completed:
            run.status, run.error = "completed", ""
        elif run.status == "failed" and is_as_left:
            return
        elif "failed" in names:
            run.status, run.error = "failed", next(status.error for status in statuses if status.name == "failed")
        else:
            run.status, run.error = "unfinished", ""

    def state_of(self, run: SweepRun) -> str:
        """A text that changes whenever somebody trains in the run's directory; empty if nothing has happened there."""
        return " ".join(f"{status.start} {status.name}" for status in self._statuses(run)).strip()

    def _statuses(self, run: SweepRun) -> list[RunStatus]:
        first = self.run_dir(run)
        return [read_status(run_dir) for run_dir in (first, *first.further_runs())]

    def run_dir(self, run: SweepRun) -> RunDir:
        """The directory of a run, which other nodes write."""
        return RunDir(afresh(self.folder / "runs" / run.name))

    def log(self, run: SweepRun) -> Path:
        """The output of all starts of a run."""
        return self.folder / "logs" / f"{run.name}.log"

    @property
    def journals(self) -> Path:
        """The folder with a `WriteJournal` for each run that has code of the user, under the run's name."""
        return self.folder / ".journals"

    def write(self) -> None:
        """Write sweep.json. Only the holder of the folder's lock."""
        write_json(self.folder / SWEEP, {"format": FORMAT, "runs": [run.model_dump() for run in self.runs]})

    def add(self, points: Sequence[Point]) -> list[SweepRun]:
        """The run of each point: a recorded one with its settings, or a new one. Raises InputError for another job."""
        swept = {name for point in points for name in point.swept} | {name for run in self.runs for name in run.swept}
        number = max((int(run.name.partition("-")[0]) for run in self.runs), default=0)
        self._accept_recorded({name: value for name, value in points[0].settings.items() if name not in swept})
        self.runs = [run for run in self.runs if self._belongs(run, points, swept)]

        def key(settings: Values) -> frozenset[object]:
            return frozenset(pair for pair in settings.items() if changes_results(pair[0]) or pair[0] in swept)

        known = {key(run.settings): run for run in self.runs}
        runs = []
        for point in points:
            run = known.get(key(point.settings))
            if run is None:
                number += 1
                run = SweepRun(name=_name(number, point.swept), swept={}, settings=point.settings)
                self.runs.append(run)
            run.swept |= point.swept
            run.origin = point.origin or run.origin
            runs.append(run)
        self._check_no_origin_is_needed(runs, points, swept)
        return runs

    def _accept_recorded(self, settings: Values) -> None:
        """A command may spell out what the runs have had all along, as after a change of a default."""
        added = {name for name in settings for run in self.runs if name not in run.settings}
        records = []
        for run in self.runs if added else ():
            with suppress(HpctrainError):  # it has not begun, or its own start will say what is damaged
                record = read_record(self.run_dir(run).job)
                records.append((recorded_settings(record), record.guessed))
        for name in added if records else ():
            if all(recorded.get(name) == settings[name] or name in guessed for recorded, guessed in records):
                for run in self.runs:
                    run.settings.setdefault(name, settings[name])

    def _check_no_origin_is_needed(self, runs: Sequence[SweepRun], points: Sequence[Point], swept: set[str]) -> None:
        """Branches go on without their checkpoint once it is removed, but a further run would start from nothing."""
        if "run.resume" in swept or branched_checkpoint(points[0].settings):
            return
        origins = [*filter(None, (branched_checkpoint(run.settings) for run in self.runs))]
        for run in runs:
            if origins and run.status != "completed" and not self.run_dir(run).has_checkpoint:
                raise InputError(
                    f"the runs in {self.folder} are branches of {origins[0]}, which is gone, so {run.name} cannot "
                    "begin: put that checkpoint back, or omit this run from --over"
                )

    def _belongs(self, run: SweepRun, points: Sequence[Point], swept: set[str]) -> bool:
        """Whether a run is one of this job. One of another job may only be left behind if it has nothing to lose."""
        settings = points[0].settings
        changes = [
            f"{name} was {run.settings.get(name, 'the default')}, and is {settings.get(name, 'the default')}"
            for name in sorted({*run.settings, *settings} - swept)
            if changes_results(name) and run.settings.get(name) != settings.get(name)
        ]
        if change := _change_of_origin(run, points, swept):
            changes.append(change)
        if changes and (run.status in ("completed", "unfinished") or self.run_dir(run).has_checkpoint):
            raise InputError(
                f"{self.folder} holds a sweep of another job: {'; '.join(changes)}. Undo the change, or give this "
                "sweep another --out"
            )
        return not changes


def _change_of_origin(run: SweepRun, points: Sequence[Point], swept: set[str]) -> str:
    """How the weights that a run has started from differ from those that the sweep names now; else empty."""

    def path_of(settings: Values) -> str:
        return branched_checkpoint(settings) or str(settings.get("training.initial_weights", ""))

    for point in points:
        if path_of(point.settings) == path_of(run.settings):
            is_replaced = run.origin and point.origin and run.origin != point.origin
            return f"{path_of(run.settings)} holds other weights than before" if is_replaced else ""
    before, now = branched_checkpoint(run.settings), branched_checkpoint(points[0].settings)
    is_moved = before and now and run.origin and run.origin == points[0].origin
    is_removed = not now and not Path(before).exists()  # then run.resume can no longer name it
    if before == now or "run.resume" in swept or is_moved or is_removed:
        return ""
    return f"run.resume was {before or 'the default'}, and is {now or 'the default'}"


def _name(number: int, swept: Values) -> str:
    """Without "=" and ",", which Hydra would not accept in a path."""
    words = "_".join(f"{name.rpartition('.')[2]}-{value}" for name, value in swept.items())
    return f"{number:03d}-" + re.sub(r"[^A-Za-z0-9._]+", "-", words.replace("e+", "e"))[:60].replace("-_", "_").rstrip(
        "-"
    )
