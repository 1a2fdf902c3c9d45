"""What the files of a run directory, and its backup, show of a run."""

from __future__ import annotations

import json
import os
import re
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

from hpctrain.base.fresh_files import afresh
from hpctrain.base.url import has_hidden_credentials
from hpctrain.base.whole_file import read_json_object
from hpctrain.checkpoint import best, manifest
from hpctrain.errors import DataError, SettingsError
from hpctrain.run_dir.backup_identity import BackupIdentity
from hpctrain.run_dir.identity import NO_STEP, RunIdentity, Statement, copies_in, newest_copies
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.run_dir.status import read_status

_LOGGED_CHECKPOINT = re.compile(r" INFO step \d+: checkpoint ")


@dataclass(frozen=True)
class RunEvidence:
    """Plain values, so that the decision reads nothing, and rank 0 can send it.

    Attributes:
        path: of the directory, which need not exist.
        newest_step: of its checkpoints that have a file, damaged or not.
        record: the text of its job.json; empty without one.
        status, ended_step: of its summary.
        failed_job: the `StartRequest.job` of a first start that has failed before its first step.
        witness: a file that shows that the run has had checkpoints; empty if none does.
        backup_place: where a backup was looked for, without credentials.
        has_backup: whether there is one with a checkpoint.
    """

    path: Path
    newest_step: int = NO_STEP
    identity: RunIdentity | None = None
    record: str = ""
    status: str = ""
    ended_step: int = NO_STEP
    witness: str = ""
    backup_place: str = ""
    has_backup: bool = False
    failed_job: str = ""

    @property
    def has_checkpoint(self) -> bool:
        """Whether one is in the directory."""
        return self.newest_step != NO_STEP

    @property
    def has_saved(self) -> bool:
        """Whether the run has ever written a checkpoint."""
        return self.has_checkpoint or self.has_backup or bool(self.witness)

    @property
    def has_begun(self) -> bool:
        """Whether there is a run at all. A start that failed before its first step leaves none."""
        if self.has_saved or (self.identity and self.identity.began):
            return True
        return bool(self.record) and self.status != "failed"

    @property
    def statement(self) -> Statement:
        """That of its last start; empty if it is not known."""
        return self.identity.statement if self.identity else Statement()

    @cached_property
    def _tables(self) -> Any:
        with suppress(ValueError, RecursionError):
            return json.loads(self.record)
        return {}

    def recorded(self, section: str, key: str) -> Any:
        """A value of the record; None if it has none. A damaged record is refused when its settings are loaded."""
        with suppress(LookupError, TypeError):
            return self._tables[section][key]
        return None


@dataclass(frozen=True)
class SourceEvidence:
    """The checkpoint that run.resume names.

    Attributes:
        run: the run directory in which it lies, with the resolved path; None if it was copied out of it.
        identity: of that run.
        is_own, is_set_aside: whether it is among those of the directory in which the run is to go on; or lies below.
    """

    path: Path
    run: RunEvidence | None
    identity: RunIdentity | None
    is_own: bool = False
    is_set_aside: bool = False


def read_evidence(path: Path) -> RunEvidence:
    """From the directory alone. Raises InputError."""
    run_dir = RunDir(path)
    afresh(run_dir.checkpoints)
    try:
        identity = RunIdentity.read(run_dir)
        summary = read_json_object(run_dir.summary) or {}
        status = str(summary.get("status", ""))
        if status == "completed":  # the run may have gone on since
            status = read_status(run_dir).name
        evidence = RunEvidence(
            path=path,
            newest_step=_newest_step(run_dir),
            identity=identity,
            record=_record(run_dir, identity),
            status=status,
            ended_step=summary["steps"] if isinstance(summary.get("steps"), int) else NO_STEP,
            failed_job=str(summary.get("job", "")),
        )
        return evidence if evidence.has_checkpoint else replace(evidence, witness=_witness(run_dir, evidence))
    except OSError as error:
        raise DataError(f"{error.filename or path} cannot be read: {error.strerror}") from None


def read_source(checkpoint: Path, directory: Path | None) -> SourceEvidence:
    """`directory`: in which the run is to go on; None for a new one. Raises InputError."""
    path = afresh(checkpoint).resolve()
    home = RunDir(path.parent.parent)
    target = RunDir(directory.resolve()) if directory else None
    is_own = target is not None and path.parent == target.checkpoints.resolve()
    if target and is_own:  # its folder of checkpoints may be a link
        home = target
    elif home.checkpoints != path.parent:
        return SourceEvidence(path, None, RunIdentity.of(copies_in(path).get("identity")))
    run = read_evidence(home.path)
    return SourceEvidence(path, run, run.identity, is_own, target is not None and path.is_relative_to(target.set_aside))


def recorded_backup_place(run: RunEvidence) -> str:
    """Where the run has made its backups; empty if it has made none. Raises SettingsError."""
    run_dir = RunDir(run.path)
    known = BackupIdentity.read(run_dir)
    place = run.recorded("checkpoint", "backup")
    if place is None and known:
        place = known.place
    check_has_credentials(run_dir.job, "checkpoint.backup", place)
    return place if isinstance(place, str) else ""


def check_has_credentials(record: Path, name: str, value: object) -> None:
    """Raise SettingsError if this recorded setting cannot be used as it is."""
    if isinstance(value, str) and has_hidden_credentials(value):
        raise SettingsError(f"{record} records {name} without its credentials, as {value}: give it again")


def _newest_step(run_dir: RunDir) -> int:
    """Every rank of a job asks, so no checkpoint is listed further than to its first file."""
    for step, name in sorted(((int(manifest.step_of(name)), name) for name in run_dir.storage.names()), reverse=True):
        with suppress(FileNotFoundError, NotADirectoryError), os.scandir(run_dir.checkpoints / name) as files:
            if any(files):
                return step
    return NO_STEP


def _record(run_dir: RunDir, identity: RunIdentity | None) -> str:
    if run_dir.job.exists():
        return run_dir.job.read_text("utf-8-sig", "replace") or "\n"  # an empty file is damaged, not missing
    copies = newest_copies(run_dir)
    writer = RunIdentity.of(copies.get("identity"))
    if not (identity and writer and copies.get("record")):
        return ""
    # A record names code to run, so that in a stranger's checkpoint must not count.
    is_own = writer.id in identity.lineage if run_dir.identity.exists() else writer == writer.at(run_dir)
    return json.dumps(copies["record"]) if is_own else ""


def _witness(run_dir: RunDir, run: RunEvidence) -> str:
    if run.identity:
        return run_dir.identity.name if run.identity.saved_step != NO_STEP else ""
    if run.ended_step > 0:
        return run_dir.summary.name
    if (run_dir.checkpoints / best.NAME).exists():
        return best.NAME
    if (read_json_object(run_dir.begin) or {}).get("first_step"):
        return run_dir.begin.name
    with suppress(OSError), run_dir.rank_log(0).open(errors="replace") as lines:
        if any(map(_LOGGED_CHECKPOINT.search, lines)):
            return run_dir.rank_log(0).name
    return ""
