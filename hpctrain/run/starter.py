"""`Starter`: carries out the decision of `hpctrain.run.start` in the run directory.

A directory that holds a run stays as it is until `commit`, which follows the first step or precedes the first save. By
then model, data and keys have been accepted, so a start that is refused has changed no result.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from hpctrain.base.fresh_files import afresh
from hpctrain.base.whole_file import read_json_object, write_whole
from hpctrain.checkpoint import best, manifest
from hpctrain.errors import HpctrainError
from hpctrain.run.start.decision import Start, StartKind
from hpctrain.run.start.evidence import read_evidence
from hpctrain.run_dir.backup_identity import leave_folder
from hpctrain.run_dir.fresh import keep_fresh
from hpctrain.run_dir.identity import NO_STEP, RunIdentity, new_identity
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.run_dir.set_aside import later_checkpoints, set_aside
from hpctrain.run_dir.status import read_status


class Starter:
    """Only rank 0 has one, which holds the lock. Methods raise HpctrainError.

    Attributes:
        identity: that the run has from `commit` on.
        before: what the directory holds, after any repair from the backup.
        earlier_summary: how the previous start has ended; empty if it has left no summary.
    """

    def __init__(self, start: Start, run_dir: RunDir, step: int, note: Callable[[str], None]) -> None:
        """`step`: of the checkpoint or snapshot that is loaded."""
        self._start, self._step, self._note = start, step, note
        self._run_dir = RunDir(run_dir.path.resolve())  # a script may change its directory
        self.before = read_evidence(self._run_dir.path)
        self.earlier_summary = read_status(self._run_dir).summary or {}
        self._found_summary = read_json_object(self._run_dir.summary)
        self._files: Mapping[Path, bytes] = {}
        self._is_new_line = not start.resumes or self._is_copy()
        request = start.request
        self.identity = self._line().at(self._run_dir).changed(command=request.command, statement=request.statement)

    def _is_copy(self) -> bool:
        if self.before.identity:
            return not self.before.identity.belongs_to(self._run_dir)
        began_in = (read_json_object(self._run_dir.begin) or {}).get("run_dir")
        original = Path(str(self.before.recorded("origin", "working_directory") or ""), str(began_in))
        return os.path.exists(original) and not original.samefile(self._run_dir.path)

    def _line(self) -> RunIdentity:
        earlier, source = self.before.identity, self._start.source
        if not self._is_new_line:
            return earlier or new_identity()
        if source:
            return new_identity(source.identity, source.path, self._step)
        if self._step == NO_STEP:
            return new_identity()
        loaded = self._start.checkpoint or self._run_dir.checkpoints / manifest.name_of(self._step)
        return new_identity(earlier, loaded, self._step)

    def description(self, total_steps: int) -> str:
        """For the header."""
        start, parent = self._start, self.identity.parent
        origin = f", from {parent.id}" if parent and parent.id else ""
        kind = StartKind.RESUME if start.resumes and total_steps > self._step else start.kind
        copy = " of a copy" if kind is StartKind.RESUME and self._is_new_line else ""
        return f"{kind}{copy}: {start.reason} (id {self.identity.id}{origin})"

    def describe(self, files: Mapping[Path, bytes]) -> None:
        """These are the record of this start. They are written now if the directory has nothing to lose."""
        self._files = {self._run_dir.path / path.name: content for path, content in files.items()}
        if self._start.is_first:
            self._write_files(only_missing=False)
            self.identity.write(self._run_dir)

    @property
    def is_finished(self) -> bool:
        """Whether the run was completed at the loaded step."""
        return (self.before.status, self.before.ended_step) == ("completed", self._step)

    @property
    def is_behind(self) -> bool:
        """Whether the run has got further than the loaded step: by request, or since checkpoints are lost."""
        before = self.before
        saved = before.identity.saved_step if before.identity else before.ended_step or NO_STEP
        return saved > self._kept_step or bool(later_checkpoints(self._run_dir, self._kept_step))

    @property
    def _kept_step(self) -> int:
        """The last step in the directory that is of this run's history."""
        return self._step if self._start.keeps_history else NO_STEP

    def commit(self, *, keeps_record: bool = False) -> None:
        """Make the directory that of this start. The identity comes last: until then, the command can be repeated."""
        run_dir, start = self._run_dir, self._start
        is_behind = self.is_behind or bool(self.before.witness and not start.keeps_history)
        if is_behind:
            aside = set_aside(run_dir, self._kept_step, ends_line=not start.resumes)
            what = "the earlier run" if self._kept_step == NO_STEP else f"what came after step {self._step:,}"
            self._note(f"{what} is set aside in {aside}")
        if start.kind in (StartKind.NEW, StartKind.BRANCH):
            run_dir.backup.unlink(missing_ok=True)
        elif is_behind or self._is_new_line or self._has_lost_results():
            leave_folder(run_dir, self._kept_step)
        # From here on it would describe another state of the run. But a rank may just have written its failure.
        if read_json_object(afresh(run_dir.summary)) == self._found_summary:
            run_dir.summary.unlink(missing_ok=True)
        if not start.is_first:
            self._forget_other_lines()
            self._write_files(only_missing=keeps_record)
        if not start.request.run.dir:
            run_dir.make_latest()
        self._write_identity()

    def _has_lost_results(self) -> bool:
        """The backup may have them, on a disk that is away."""
        lacks_best = self.before.recorded("checkpoint", "keep_best") and not best.read_best(self._run_dir.checkpoints)
        return self.before.has_checkpoint and bool(lacks_best or not self._run_dir.metrics.exists())

    def _forget_other_lines(self) -> None:
        run_dir, source = self._run_dir, self._start.source
        if self._is_new_line:
            for path in run_dir.dashboard_ids:
                path.unlink(missing_ok=True)
        if self._start.keeps_history:
            return
        run_dir.metrics.unlink(missing_ok=True)
        if source and source.run and source.is_set_aside:
            with suppress(FileNotFoundError):
                write_whole(run_dir.metrics, RunDir(source.run.path).metrics.read_bytes())

    def repair(self) -> None:
        """In place of `commit`, for a finished run: write the files that it lacks."""
        self._write_files(only_missing=True)
        if not (self._run_dir.identity.exists() or self._is_new_line):
            self._write_identity()

    def _write_files(self, *, only_missing: bool) -> None:
        for path, content in self._files.items():
            if only_missing and path.exists():
                continue
            try:
                write_whole(path, content)
            except HpctrainError as error:
                if path != self._run_dir.survey:
                    raise
                self._note(f"{error}; the next start surveys the data again")

    def _write_identity(self) -> None:
        steps = [int(manifest.step_of(name)) for name in self._run_dir.storage.names()]
        began = self.identity.began or float(int(time.time()))
        self.identity = self.identity.changed(began=began, saved_step=max(steps, default=NO_STEP))
        self.identity.write(self._run_dir)

    def copies(self, step: int, record: Mapping[str, Any]) -> dict[str, Any]:
        """The entry "run" in the state of a checkpoint: see `identity.py`."""
        return {"identity": self.identity.changed(saved_step=step).content(), "record": record}

    def saved(self, step: int) -> None:
        """A checkpoint is published."""
        self.identity = self.identity.changed(saved_step=step)
        with suppress(HpctrainError):  # the checkpoint shows the same, and the next save reports a full disk
            self.identity.write(self._run_dir)
        keep_fresh(self._run_dir)
