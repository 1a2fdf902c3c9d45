"""Restore: brings the files of a run directory back from its backup. It only adds, or replaces what is damaged."""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from io import BufferedIOBase
from pathlib import Path
from typing import cast

from hpctrain.base.whole_file import read_json_object, write_whole
from hpctrain.checkpoint import best, manifest
from hpctrain.errors import CheckpointError, StoreUnavailableError
from hpctrain.run_dir.backup_identity import BackupIdentity
from hpctrain.run_dir.identity import NO_STEP
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.run_dir.set_aside import set_aside
from hpctrain.security.keys import WRAPPED_KEY
from hpctrain.services.backup.find import FoundBackup, backup_in
from hpctrain.services.backup.index import BackupCopy


def restore(found: FoundBackup, run_dir: RunDir, step: int | None = None, *, after: int = NO_STEP) -> list[str]:
    """Fetch the newest whole copy, or that of `step`, the best, and the files that the directory lacks.

    `after`: the step of the newest good checkpoint in the directory. The caller holds the lock. Returns notes for the
    user. Raises CheckpointError and InputError.
    """
    try:
        while True:
            try:
                return _restore(found, run_dir, step, after)
            except CheckpointError:  # a running job may have replaced its copies meanwhile
                newer = backup_in(found.store, found.folder, found.last_step)
                if newer is None or newer.index.checkpoints == found.index.checkpoints:
                    raise
                found = newer
    except (OSError, StoreUnavailableError) as error:
        raise CheckpointError(f"cannot restore {run_dir.path} from {found}: {error}") from None


def _restore(found: FoundBackup, run_dir: RunDir, step: int | None, after: int) -> list[str]:
    copies = found.index.checkpoints
    if step is None:  # a later step than that of the last copy is of a line that the run has left
        wanted = [copy for copy in copies if after < copy.step <= copies[0].step]
    else:
        wanted = [copy for copy in copies if copy.step == step]
    notes = _make_room(found, run_dir) if found.replaces(run_dir) else []
    known = BackupIdentity.read(run_dir)
    if known is None or (found.last_step is None and found.folder not in (known.folder, known.restored_from)):
        BackupIdentity.draw(run_dir, found.folder, copies[0].step).write(run_dir)
    # The newest checkpoint comes last, so that a restore that is interrupted is taken up again.
    notes += _fetch_run_files(found, run_dir)
    drafts = run_dir.checkpoints / ".restore"
    shutil.rmtree(drafts, ignore_errors=True)
    fetch = partial(_fetch_checkpoint, found, run_dir, drafts, notes)
    try:
        notes += _fetch_bases(found, run_dir)
        newest = next(filter(fetch, wanted), None)
        if newest is None and after == NO_STEP:
            raise CheckpointError("no readable backup: " + "; ".join(notes))
        fetched = _fetch_kept(found, run_dir, newest.step if newest else after, fetch)
        for copy in filter(None, [*fetched, newest]):
            if (drafts / copy.name).exists():
                run_dir.storage.publish(str(drafts / copy.name), copy.name)
                notes.append(f"step {copy.step} is restored from the backup {found}")
    finally:
        shutil.rmtree(drafts, ignore_errors=True)
    return notes


def _make_room(found: FoundBackup, run_dir: RunDir) -> list[str]:
    """Set aside another line of history. What is removed here has a copy there."""
    aside = set_aside(run_dir, NO_STEP, ends_line=True)
    for path in (run_dir.job, run_dir.backup, *run_dir.backed_up, *run_dir.dashboard_ids, run_dir.identity):
        path.unlink(missing_ok=True)
    return [f"{run_dir.path} held another run than {found}, which is set aside in {aside}"]


def _fetch_kept(
    found: FoundBackup, run_dir: RunDir, step: int, fetch: Callable[[BackupCopy], bool]
) -> list[BackupCopy]:
    """The best checkpoints before `step` that the directory has lost."""
    kept = best.kept_names(run_dir.checkpoints)
    lost = [name for name in kept if not manifest.is_complete(run_dir.storage, name)]
    return [copy for copy in found.index.checkpoints if copy.name in lost and copy.step < step and fetch(copy)]


def _fetch_run_files(found: FoundBackup, run_dir: RunDir) -> list[str]:
    index, copy, notes = found.index, found.index.run_files, []
    run_dir.checkpoints.mkdir(exist_ok=True)
    if index.wrapped_key and not _has_key(run_dir, index.wrapped_key):
        write_whole(run_dir.checkpoints / WRAPPED_KEY, index.wrapped_key.encode())
    # An ancestor's results may be of steps that this run does not share.
    has_parted = found.last_step is not None and run_dir.identity.exists()
    texts = {run_dir.job: index.job, run_dir.checkpoints / best.NAME: index.best, run_dir.identity: index.identity}
    lacks_best = not (run_dir.checkpoints / best.NAME).exists()
    for path, text in texts.items():
        if text and not path.exists():
            write_whole(path, text.encode())
    if lacks_best and found.last_step is not None:
        best.forget_after(run_dir.checkpoints, found.last_step)
    for path in run_dir.backed_up:
        if copy is None or path.name not in copy.files or path.exists():
            continue
        if path == run_dir.summary and (has_parted or _has_gone_on(run_dir, copy)):
            continue
        if problem := _fetch(found, copy, path):
            notes.append(problem)
    return notes


def _has_gone_on(run_dir: RunDir, run_files: BackupCopy) -> bool:
    """Whether another start has trained since this copy, whose summary then describes an earlier state."""
    with suppress(OSError):
        return hashlib.sha256(run_dir.begin.read_bytes()).hexdigest() != run_files.files.get(run_dir.begin.name)
    return False


def _fetch_bases(found: FoundBackup, run_dir: RunDir) -> list[str]:
    """Fetch the files of `checkpoint.keep_base` that the directory lacks. Returns notes on damaged ones."""
    notes = []
    for copy in found.index.bases:
        folder = run_dir.path / copy.name
        if folder.is_symlink():
            continue
        folder.mkdir(exist_ok=True)
        notes += [_fetch(found, copy, folder / file) for file in copy.files if not (folder / file).exists()]
    return [*filter(None, notes)]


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
            return hashlib.file_digest(cast(BufferedIOBase, opened), "sha256").hexdigest()

    with suppress(OSError):
        return all(sha256(file) == listed for file, listed in copy.files.items())
    return False


def _is_whole(run_dir: RunDir, name: str) -> bool:
    from hpctrain.checkpoint.reader import Checkpoint  # a job's settings are found before NumPy is imported

    with suppress(CheckpointError):
        return bool(Checkpoint(run_dir.storage, name).verify().check_folders())
    return False
