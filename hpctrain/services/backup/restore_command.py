"""`hpctrain checkpoint restore`: afterwards, run.resume=auto goes on from the step that it names."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from hpctrain.base.patterns import matches_a_file
from hpctrain.base.printable import say
from hpctrain.checkpoint import manifest
from hpctrain.errors import HpctrainError, InputError
from hpctrain.job.data_access import copy_access, data_files, new_access
from hpctrain.job.record import JobRecord, read_record
from hpctrain.job.settings import Run
from hpctrain.launch.directory_lock import hold
from hpctrain.run_dir.backup_identity import BackupIdentity, all_folders, leave_folder
from hpctrain.run_dir.identity import RunIdentity, new_identity
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.run_dir.set_aside import later_checkpoints, set_aside
from hpctrain.security.access import Access
from hpctrain.services.backup.find import FoundBackup, backup_in, find_backup, searching
from hpctrain.services.backup.restore import restore
from hpctrain.services.backup.store import BackupStore
from hpctrain.services.backup.upload import Uploader


def restore_run(place: str, path: Path, folder: str, step: int | None) -> None:
    """Restore the run directory `path` from its own backup, or from that in `folder`. Raises HpctrainError."""
    run_dir = RunDir(path)
    backup = _chosen_backup(BackupStore(place.removeprefix("file://")), run_dir, folder)
    steps = [copy.step for copy in backup.index.checkpoints]
    if step is not None and step not in steps:
        raise InputError(f"{backup} has no copy of step {step}, only of {', '.join(map(str, steps))}")
    if any(run_dir.checkpoints.glob("step-*/*")) and not backup.is_of(run_dir):
        raise InputError(f"{path} holds checkpoints of another run than {backup}: restore into a new directory")
    access = _access_of(read_record(run_dir.job, backup.index.job)) if backup.index.job else Access()
    RunDir.open(Run.model_validate({"dir": str(path), "private": access.private, "group": access.group}), access)
    with access.umask(path), hold(path, "restore into another directory, with --run"):
        run_dir.remove_empty_checkpoints()
        for note in restore(backup, run_dir, step):
            say(note)
        if step is not None and (step < steps[0] or later_checkpoints(run_dir, step)):
            _roll_back(run_dir, step)
            _register(BackupStore(place.removeprefix("file://"), access=access), run_dir)
        complete = [name for name in run_dir.storage.names() if manifest.is_complete(run_dir.storage, name)]
    say(f"the run in {path} goes on after step {manifest.step_of(max(complete))}")


def _access_of(record: JobRecord) -> Access:
    """A backup does not say who could read the data. So a new directory is closed if these are not here."""
    if record.access or record.path.exists():
        return copy_access(record)
    job = record.job()
    if job.run.private == "auto" and not all(map(matches_a_file, data_files(job))):
        return Access(readers=frozenset())
    return new_access(job)


def _chosen_backup(store: BackupStore, run_dir: RunDir, folder: str) -> FoundBackup:
    with searching(store):
        backup = backup_in(store, folder.strip("/")) if folder else find_backup(store, run_dir)
        if backup is None:
            others = [other for other in all_folders(store.names) if backup_in(store, other)]
            advice = f": choose one with --run: {', '.join(others)}" if others else ", nor of any other run"
            raise InputError(f"{store.shown} has no backup of {folder or run_dir.path}{advice}")
    return backup


def _roll_back(run_dir: RunDir, step: int) -> None:
    earlier = RunIdentity.read(run_dir)
    say(f"what came after step {step} is set aside in {set_aside(run_dir, step, ends_line=True)}")
    leave_folder(run_dir, step)
    for path in run_dir.dashboard_ids:
        path.unlink(missing_ok=True)
    identity = new_identity(earlier, run_dir.checkpoints / manifest.name_of(step), step)
    if earlier:
        identity = identity.changed(statement=earlier.statement, command=earlier.command, began=earlier.began)
    identity.at(run_dir).changed(saved_step=step).write(run_dir)


def _register(store: BackupStore, run_dir: RunDir) -> None:
    """So that the roll-back outlasts a loss of the directory. A store that is only readable still restores."""
    if identity := BackupIdentity.read(run_dir):
        with suppress(OSError, HpctrainError):
            Uploader(store, run_dir, identity, 1, say).register()
