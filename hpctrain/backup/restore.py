"""Restore: finds the backup of a run directory, and brings its files back."""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from hpctrain.backup.identity import BackupIdentity, folders_of, folders_of_job
from hpctrain.backup.index import BackupCopy, BackupIndex, read_index
from hpctrain.backup.store import BackupStore
from hpctrain.checkpoint import best, manifest
from hpctrain.encryption.keys import WRAPPED_KEY
from hpctrain.errors import CheckpointError, InputError, SettingsError, StoreUnavailableError
from hpctrain.job.record import JobRecord, read_record
from hpctrain.job.settings import Run
from hpctrain.run_dir.run_dir import LATEST, RUNS, RunDir
from hpctrain.whole_file import read_json_object, write_whole


@dataclass(frozen=True)
class FoundBackup:
    """The folder of a run in a store, with at least one checkpoint."""

    store: BackupStore
    folder: str
    index: BackupIndex

    def __str__(self) -> str:
        return f"{self.store.shown}/{self.folder}"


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


def backup_in(store: BackupStore, folder: str) -> FoundBackup | None:
    """The backup in this folder, or else the one that its run was restored from."""
    index = read_index(store, folder)
    if index and index.restored_from:
        folder = index.restored_from
        index = read_index(store, folder)
    return FoundBackup(store, folder, index) if index and index.checkpoints else None


def find_backup(store: BackupStore, run_dir: RunDir, *, of_any_time: bool = False) -> FoundBackup | None:
    """That of the last run in this directory; `of_any_time`: or in one beside it that is named after its time."""
    with searching(store):
        identity = BackupIdentity.read(run_dir)
        if identity and (identity.place in ("", store.shown) or run_dir.has_checkpoint):
            folders = [identity.folder if identity.place else "", identity.restored_from]
        elif run_dir.has_checkpoint:  # of a run that had no backup
            folders = []
        elif of_any_time or run_dir.path.resolve().name == LATEST:
            folders = folders_of_job(store, run_dir.path.parent)
        else:
            folders = folders_of(store, run_dir)[:1]
        return next(filter(None, (backup_in(store, folder) for folder in folders if folder)), None)


def backed_up_record(run: Run, place: str) -> JobRecord | None:
    """The settings of the run that `run.resume=auto` is going to restore, if there is one. It writes nothing."""
    run_dir = RunDir.named(run) or RunDir(RUNS / run.name / "restored")
    found = find_backup(BackupStore(place), run_dir, of_any_time=not run.dir)
    return read_record(run_dir.job, found.index.job) if found and found.index.job else None


def restore(found: FoundBackup, run_dir: RunDir, step: int | None = None) -> list[str]:
    """Fetch the newest whole copy, or that of `step`, the best, and the files that the directory lacks.

    The caller holds the lock of the directory. Returns notes for the user. Raises CheckpointError and InputError.
    """
    try:
        while True:
            try:
                return _restore(found, run_dir, step)
            except CheckpointError:  # a running job may have replaced its copies meanwhile
                newer = backup_in(found.store, found.folder)
                if newer is None or newer.index.checkpoints == found.index.checkpoints:
                    raise
                found = newer
    except (OSError, StoreUnavailableError) as error:
        raise CheckpointError(f"cannot restore {run_dir.path} from {found}: {error}") from None


def _restore(found: FoundBackup, run_dir: RunDir, step: int | None) -> list[str]:
    index = found.index
    copies = [copy for copy in index.checkpoints if step is None or copy.name == manifest.name_of(step)]
    if not copies:
        steps = ", ".join(manifest.step_of(copy.name) for copy in index.checkpoints)
        raise InputError(f"{found} has no copy of step {step}, only of {steps}")
    if not is_backup_of(found, run_dir):
        BackupIdentity.draw(run_dir, found.folder).write(run_dir)
    # Checkpoints come last: a directory with one is continued as it is, also after an interrupted restore.
    notes = _fetch_run_files(found, run_dir)
    drafts = run_dir.checkpoints / ".restore"
    shutil.rmtree(drafts, ignore_errors=True)
    fetch = partial(_fetch_checkpoint, found, run_dir, drafts, notes)
    try:
        if (newest := next(filter(fetch, copies), None)) is None:
            raise CheckpointError("no readable backup: " + "; ".join(notes))
        earlier = (copy for copy in index.checkpoints if copy.name in index.best_names and copy.name < newest.name)
        for copy in [newest, *filter(fetch, earlier)]:
            if (drafts / copy.name).exists():
                run_dir.storage.publish(str(drafts / copy.name), copy.name)
    finally:
        shutil.rmtree(drafts, ignore_errors=True)
    return [*notes, f"step {manifest.step_of(newest.name)} is restored from the backup {found}"]


def is_backup_of(found: FoundBackup, run_dir: RunDir) -> bool:
    """Whether backup.json of the directory names it."""
    identity = BackupIdentity.read(run_dir)
    return identity is not None and found.folder in (identity.folder, identity.restored_from)


def _fetch_run_files(found: FoundBackup, run_dir: RunDir) -> list[str]:
    index, copy, notes = found.index, found.index.run_files, []
    run_dir.checkpoints.mkdir(exist_ok=True)
    if index.job and not (run_dir.job.exists() and run_dir.has_checkpoint):
        write_whole(run_dir.job, index.job.encode())
    if index.wrapped_key and not _has_key(run_dir, index.wrapped_key):
        write_whole(run_dir.checkpoints / WRAPPED_KEY, index.wrapped_key.encode())
    if index.best and not _has_best(run_dir):
        write_whole(run_dir.checkpoints / best.NAME, index.best.encode())
    for path in run_dir.backed_up:
        if copy and path.name in copy.files and not path.exists() and (problem := _fetch(found, copy, path)):
            notes.append(problem)
    return notes


def _fetch_checkpoint(found: FoundBackup, run_dir: RunDir, drafts: Path, notes: list[str], copy: BackupCopy) -> bool:
    """Into `drafts`, unless the run directory has it. False, with a note, if the copy is damaged."""
    if _is_same(run_dir, copy) if found.index.wrapped_key else _is_whole(run_dir, copy.name):
        return True
    (drafts / copy.name).mkdir(parents=True)
    for file in copy.files:
        if problem := _fetch(found, copy, drafts / copy.name / file):
            notes.append(f"copy of step {manifest.step_of(copy.name)} skipped: {problem}")
            shutil.rmtree(drafts / copy.name)
            return False
    return True


def _fetch(found: FoundBackup, copy: BackupCopy, target: Path) -> str:
    """Returns what is wrong with the file, or ""."""
    file = f"{copy.folder}/{target.name}"
    try:
        if found.store.download(f"{found.folder}/{file}", target) == copy.files[target.name]:
            return ""
    except FileNotFoundError:
        return f"{found}/{file} is missing"
    target.unlink()
    return f"{found}/{file} is damaged: its SHA-256 differs from the index"


def _has_key(run_dir: RunDir, wrapped_key: str) -> bool:
    """Whether its own file must stay: checkpoints depend on it, or it has the same key, perhaps after a rotation."""
    identity = (read_json_object(run_dir.checkpoints / WRAPPED_KEY) or {}).get("id")
    return bool(identity) and (run_dir.has_checkpoint or f'"{identity}"' in wrapped_key)


def _is_same(run_dir: RunDir, copy: BackupCopy) -> bool:
    """A restore has no key to verify an encrypted checkpoint with."""

    def sha256(file: str) -> str:
        with run_dir.storage.open(copy.name, file) as opened:
            return hashlib.file_digest(opened, "sha256").hexdigest()  # type: ignore[arg-type]

    with suppress(OSError):
        return all(sha256(file) == listed for file, listed in copy.files.items())
    return False


def _has_best(run_dir: RunDir) -> bool:
    with suppress(CheckpointError, InputError):
        name, is_encrypted = best.best_name(run_dir.checkpoints), (run_dir.checkpoints / WRAPPED_KEY).exists()
        return manifest.is_complete(run_dir.storage, name) if is_encrypted else _is_whole(run_dir, name)
    return False


def _is_whole(run_dir: RunDir, name: str) -> bool:
    from hpctrain.checkpoint.reader import Checkpoint  # a job's settings are found before NumPy is imported

    with suppress(CheckpointError):
        return bool(Checkpoint(run_dir.storage, name).verify())
    return False
