"""Finds the backup of a run directory. It writes nothing."""

from __future__ import annotations

import json
import os.path
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path

from hpctrain.base.url import is_url
from hpctrain.errors import CheckpointError, SettingsError, StoreUnavailableError
from hpctrain.run.start.evidence import RunEvidence
from hpctrain.run_dir.backup_identity import BackupIdentity, directories_in, folders_of
from hpctrain.run_dir.identity import NO_STEP, RunIdentity
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.services.backup.index import BackupIndex, read_index
from hpctrain.services.backup.store import BackupStore


@dataclass(frozen=True)
class FoundBackup:
    """The folder of a run in a store, with at least one checkpoint.

    Attributes:
        last_step: if it is the folder of an ancestor, the last step that the run shares with that; `index` ends there.
    """

    store: BackupStore
    folder: str
    index: BackupIndex
    last_step: int | None = None

    def __str__(self) -> str:
        return f"{self.store.shown}/{self.folder}"

    @cached_property
    def identity(self) -> RunIdentity | None:
        """That of its run; None if it had none."""
        with suppress(ValueError, RecursionError):
            return RunIdentity.of(json.loads(self.index.identity))
        return None

    def is_of(self, run_dir: RunDir) -> bool:
        """Whether backup.json of the directory names it, or it has the id of the run there or of an ancestor."""
        known, local = BackupIdentity.read(run_dir), RunIdentity.read(run_dir)
        if known and self.folder in (known.folder, known.restored_from):
            return True
        return local is not None and self.identity is not None and self.identity.id in local.lineage

    def replaces(self, run_dir: RunDir) -> bool:
        """Whether the files in the directory are those of another line of history."""
        local = RunIdentity.read(run_dir)
        if local is None or self.last_step is not None:
            return False
        return local.id != self.identity.id if self.identity else not self.is_of(run_dir)


@contextmanager
def searching(store: BackupStore) -> Iterator[None]:
    """A store that cannot be read must not pass for an empty one. Raises CheckpointError and SettingsError."""
    try:
        yield
    except StoreUnavailableError as error:
        raise CheckpointError(
            f"cannot look for a backup: {error}. Try again later, or begin a new run with run.resume=no"
        ) from None
    except OSError as error:
        raise SettingsError(f"checkpoint.backup: {store.shown} cannot be read: {error.strerror or error}") from None


def backup_in(store: BackupStore, folder: str, last_step: int | None = None) -> FoundBackup | None:
    """The copies in this folder up to `last_step`; until it has one, those in the folder that stands for it."""
    index, seen = read_index(store, folder), {folder}
    while index and index.restored_from and index.restored_from not in seen:
        last_step = min((step for step in (last_step, index.shared_step) if step is not None), default=None)
        folder = index.restored_from
        seen.add(folder)
        index = read_index(store, folder)
    if index is None:
        return None
    copies = [copy for copy in index.checkpoints if last_step is None or copy.step <= last_step]
    return FoundBackup(store, folder, replace(index, checkpoints=copies), last_step) if copies else None


def find_backup(store: BackupStore, run_dir: RunDir) -> FoundBackup | None:
    """That of the run in this directory; if no run there has saved, that of the last one that had it."""
    known, local = BackupIdentity.read(run_dir), RunIdentity.read(run_dir)
    with searching(store):
        if known:
            backup = backup_in(store, known.folder) or inherited_backup(store, run_dir)
            if backup or read_index(store, known.folder):
                return backup
        folders = (folder for folder in folders_of(store.names, run_dir) if read_index(store, folder))
        if local and (local.saved_step != NO_STEP or local.parent):
            backups = filter(None, (backup_in(store, folder) for folder in folders))
            return next((backup for backup in backups if backup.identity and backup.identity.id == local.id), None)
        if any(run_dir.checkpoints.glob("step-*/*")):  # of a run that had no backup
            return None
        return _last_backup(store, next(folders, ""))


def _last_backup(store: BackupStore, folder: str) -> FoundBackup | None:
    """If a run is lost between a roll-back and its next copy, the line that it has left is better than step 0."""
    seen = set()
    while folder and folder not in seen:
        seen.add(folder)
        if backup := backup_in(store, folder):
            return backup
        folder = (read_index(store, folder) or BackupIndex()).restored_from
    return None


def inherited_backup(store: BackupStore, run_dir: RunDir) -> FoundBackup | None:
    """The copies that the run shares with the folder that it had before its present one."""
    known = BackupIdentity.read(run_dir)
    if known is None or not known.restored_from:
        return None
    return backup_in(store, known.restored_from, known.shared_step)


def is_missing(store: BackupStore, run_dir: RunDir) -> bool:
    """Whether a store has accepted the run, and this one lacks its folder, as if its disk were not mounted."""
    known = BackupIdentity.read(run_dir)
    with searching(store):
        return known is not None and bool(known.place) and read_index(store, known.folder) is None


def evidence_with_backup(run: RunEvidence, place: str) -> RunEvidence:
    """The evidence with what the store at this place shows. Raises HpctrainError."""
    run_dir = RunDir(run.path)
    store = BackupStore(place)
    run = replace(run, backup_place=store.shown)
    backup = find_backup(store, run_dir)
    if backup is None:
        if not (run.identity or run.has_saved) and is_missing(store, run_dir):
            return replace(run, witness=run_dir.backup.name)
        return run
    if backup.replaces(run_dir):
        return replace(run, has_backup=True, identity=backup.identity, record=backup.index.job, status="")
    return replace(
        run, has_backup=True, identity=run.identity or backup.identity, record=run.record or backup.index.job
    )


def check_is_mounted(place: str, directory: Path) -> None:
    """Raise SettingsError if a store lies below an empty folder that no disk is mounted on.

    It would pass for a store without a backup, and a new run would begin in this directory.
    """
    if is_url(place) or os.path.exists(place):
        return
    folder = next(parent for parent in Path(place).absolute().parents if os.path.exists(parent))
    with suppress(OSError):  # the test of the store reports it
        if not (any(folder.iterdir()) or folder.is_mount() or directory.absolute().is_relative_to(folder)):
            raise SettingsError(
                f"checkpoint.backup: {place} does not exist, and {folder} is empty, as if its disk were not mounted. "
                f"A backup of this run may be on that disk: mount it. To begin a new run, create {place}"
            )


def directories_with_backup(folder: Path, place: str) -> set[str]:
    """The names of the run directories in this folder that the store at this place knows. Raises HpctrainError."""
    store = BackupStore(place)
    with searching(store):
        return directories_in(store.names, folder)
