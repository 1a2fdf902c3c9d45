"""Gathers the evidence for a start: finds the directory that a command means, on the disk or in the backup.

| the command has                       | its directory                                                   |
| a script's run.dir from a launcher    | that one, or run-2, run-3, ... below it: see `recognize.py`     |
| any other run.dir                     | that one                                                        |
| none, in a supervisor's restart       | that of the earlier launch                                      |
| none, and run.resume=auto             | the newest in runs/NAME that has saved, with the same arguments |
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from itertools import count
from pathlib import Path

from hpctrain.base.formatting import listed
from hpctrain.base.fresh_files import afresh
from hpctrain.errors import CheckpointError, SettingsError
from hpctrain.run.start.choose_services import check_backup_is_mounted, directories_with_backup, evidence_with_backup
from hpctrain.run.start.decision import Start, StartKind, decide
from hpctrain.run.start.evidence import RunEvidence, read_evidence, read_source, recorded_backup_place
from hpctrain.run.start.recognize import notes_on_new_run, recognize
from hpctrain.run.start.request import StartRequest
from hpctrain.run_dir.identity import RunIdentity
from hpctrain.run_dir.run_dir import LATEST, RUNS, STAMP, RunDir

_OF_SCRIPT = re.compile(r"run-\d+")
_OF_JOB = re.compile(r"\d.*|slurm-\d+")


class RunSearch:
    """One search. Its methods raise HpctrainError.

    Attributes:
        notes: for the user, on runs that were passed over.
    """

    def __init__(self, request: StartRequest, *, asks_backup: bool = True) -> None:
        self._request = request
        self._asks_backup = asks_backup and (request.run.resume != "no" or request.is_restart)
        self._siblings: list[RunEvidence] = []  # the script's runs below the launcher's directory
        self.notes: list[str] = []

    def start(self) -> Start:
        """The decision for the request."""
        request, run = self._request, self._find()
        if request.checkpoint is None:
            start = decide(request, run, None)
            if start.kind is StartKind.NEW and self._asks_backup and request.backup and request.run.resume == "auto":
                check_backup_is_mounted(request.backup, run.path if run else RUNS)
            return start
        source = read_source(request.checkpoint, run.path if run else None)
        if request.has_outer_resume and not source.is_own and source.run and self._is_other_run(source.run):
            self.notes.append(f"run.resume is not used here: it names another run of the script, {source.run.path}")
            return decide(replace(request, run=request.run.model_copy(update={"resume": "auto"})), run, None)
        return decide(request, run, source)

    def _is_other_run(self, source: RunEvidence) -> bool:
        """All runs of a script get the outer run.resume, but the checkpoint of one fold is not meant for the others."""
        request = self._request
        if source.path in (*request.opened, *(run.path.resolve() for run in self._siblings)):
            return True
        if not (request.is_script and request.has_outer_dir and source.statement.program):
            return False
        if recognize(request.statement, request.run, [source], ()):
            return False
        is_one_of_several = bool(_OF_SCRIPT.fullmatch(source.path.name) or RunDir(source.path).further_runs())
        return is_one_of_several or any(recognize(run.statement, request.run, [source], ()) for run in self._siblings)

    def _find(self) -> RunEvidence | None:
        request, settings = self._request, self._request.run
        if not settings.dir:
            earlier = self._of_earlier_launch()
            if earlier is None and settings.resume == "auto":
                return self.newest_in(RUNS / settings.name)
            return earlier
        path = Path(settings.dir)
        if path.name == LATEST and settings.resume == "auto":
            # The link may have moved on to another run, and a copy may lack it.
            run = self._of_earlier_launch() or (None if afresh(path).exists() else self.newest_in(path.parent))
            path = run.path if run else path
        if request.is_script and request.has_outer_dir:
            return self._below(path)
        return self._evidence(path)

    def _evidence(self, path: Path) -> RunEvidence:
        run = read_evidence(path)
        if not self._asks_backup or (run.has_checkpoint and run.record):
            return run
        place = self._request.backup
        if place is None:
            place = recorded_backup_place(run)
        return evidence_with_backup(run, place) if place else run

    def _directories(self, folder: Path, pattern: re.Pattern[str]) -> list[Path]:
        """Those in a folder, and those that have been there and have a backup."""
        paths = {path for path in afresh(folder).glob("*/") if pattern.fullmatch(path.name)}
        if self._asks_backup and self._request.backup:
            try:
                names = directories_with_backup(folder, self._request.backup)
                paths |= {folder / name for name in names if pattern.fullmatch(name)}
            except CheckpointError:  # an outage must not hold up a run that has its checkpoints
                if not any(RunDir(path).has_checkpoint for path in (folder, *paths)):
                    raise
        return sorted(paths, key=lambda path: (len(path.name), path.name))

    def _recognized(self, runs: list[RunEvidence]) -> RunEvidence | None:
        stated = self._request.statement
        opened = [run.path for run in runs if run.path.resolve() in self._request.opened]
        run = recognize(stated, self._request.run, runs, opened)
        if run is None:
            self.notes += notes_on_new_run(stated, self._request.run, runs, opened)
        return run

    def _of_earlier_launch(self) -> RunEvidence | None:
        runs = []
        for directory, statement in self._request.earlier_runs.items():
            run = self._evidence(Path(directory))
            runs.append(replace(run, identity=(run.identity or RunIdentity(id="")).changed(statement=statement)))
        meant = self._recognized(runs)
        return self._evidence(meant.path) if meant else None

    def _below(self, directory: Path) -> RunEvidence:
        everywhere = map(self._evidence, [directory, *self._directories(directory, _OF_SCRIPT)])
        runs = [run for run in everywhere if run.has_begun or run.path.resolve() in self._request.opened]
        self._siblings = runs
        if run := self._recognized(runs):
            return run
        taken = {run.path for run in runs}
        return self._evidence(next(path for path in _places_below(directory) if path not in taken))

    def newest_in(self, folder: Path, element: str = "") -> RunEvidence | None:
        """The newest run of a job that has saved. `element`: of a job array, whose runs lie one level deeper."""
        request, fallback, passed_over = self._request, None, ""
        paths = sorted(self._directories(folder, _OF_JOB), key=_created)
        for path in reversed(paths):
            run = self._evidence(path / element)
            if not run.has_saved:
                continue
            options = run.recorded("task", "options")
            if names := request.statement.other_arguments(run.statement):
                passed_over = passed_over or f"the task in {run.path} has other arguments ({listed(names)})"
            elif isinstance(options, dict) and options != {**options, **request.task_options}:
                fallback = fallback or run  # these are settings, which a resumed job may change
            else:
                self._check_arguments_known(run, paths)
                return run
        if passed_over and not fallback:
            self.notes.append(f"{passed_over}, so this is a new run; to resume that one, give its run.dir")
        return fallback

    def _check_arguments_known(self, run: RunEvidence, all_paths: list[Path]) -> None:
        """Runs without an id have not recorded them. If each start made a new one, they may be folds."""
        is_in_doubt = self._request.statement.arguments and not run.identity and run.recorded("run", "resume") == "no"
        if is_in_doubt and sum(RunDir(path).has_checkpoint for path in all_paths) > 1:
            raise SettingsError(
                f"the runs in {run.path.parent} have not recorded the arguments of their tasks, so run.resume=auto "
                f"cannot tell which one is meant: name it, as in run.dir={run.path}"
            )


def _places_below(directory: Path) -> Iterator[Path]:
    yield directory
    for number in count(2):
        yield directory / f"run-{number}"


def _created(path: Path) -> float:
    """Seconds since 1970. Copying changes the times of files, so they come last."""
    with suppress(ValueError):
        return datetime.strptime(path.name[: len(datetime.now().strftime(STAMP))], STAMP).timestamp()
    if identity := RunIdentity.read(RunDir(path)):
        return identity.began
    with suppress(OSError):
        return path.stat().st_mtime
    return 0.0
