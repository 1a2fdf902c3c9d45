"""`hpctrain checkpoint prune`, which may run beside a job, and the backup's part of `hpctrain key rotate`."""

from __future__ import annotations

import secrets
import shutil
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from hpctrain.base.printable import say
from hpctrain.checkpoint import manifest
from hpctrain.checkpoint.best import kept_names
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.errors import AuthenticationError, CheckpointError, HpctrainError, InputError
from hpctrain.job.data_access import copy_access
from hpctrain.job.record import read_record
from hpctrain.launch.user_key import checkpoint_key
from hpctrain.run_dir.backup_identity import BackupIdentity
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.security.keys import WRAPPED_KEY
from hpctrain.services.backup.find import find_backup
from hpctrain.services.backup.index import write_index
from hpctrain.services.backup.store import BackupStore


def prune_run(path: Path, keep: int, *, is_dry_run: bool, key_file: str = "") -> None:
    """Remove the checkpoints that are older than `keep` verified ones, except the best. Raises HpctrainError."""
    if keep < 1:
        raise InputError(f"--keep is {keep}, but must be at least 1")
    place = RunDir(path).checkpoints if RunDir(path).checkpoints.is_dir() else path
    folder = Folder(place, checkpoint_key(place, key_file))
    names = [name for name in manifest.newest_first(folder) if not name.startswith(".")]
    if not names:
        raise InputError(f"there is no checkpoint in {path}: name a run directory, or its folder of checkpoints")
    num_whole = 0
    for name in names:
        if num_whole < keep:
            try:
                Checkpoint(folder, name).verify().check_folders()
                num_whole += 1
                say(f"kept {name}")
            except (CheckpointError, AuthenticationError) as error:
                say(f"not counted: {error}")
        elif name in kept_names(folder.path):
            say(f"kept {name}, the best or marked")
        elif is_dry_run:
            say(f"would remove {name}")
        else:
            _remove(folder.location(name))
            say(f"removed {name}")


def _remove(path: Path) -> None:
    """`Folder.remove` is for the writer: it would also delete the draft of a running job."""
    try:
        with suppress(FileNotFoundError):  # the job was faster
            hidden = path.rename(path.with_name(f".{path.name}.{secrets.token_hex(4)}.partial"))
            shutil.rmtree(hidden, ignore_errors=True)
    except OSError as error:
        raise CheckpointError(f"{path} cannot be removed: {error.strerror}") from None


def replace_wrapped_key(place: str, run_dir: RunDir) -> None:
    """Bring the backup of a run up to date after the rotation of its key. Raises CheckpointError."""
    try:
        found = find_backup(BackupStore(place, access=copy_access(read_record(run_dir.job))), run_dir)
        if found and (identity := BackupIdentity.read(run_dir)) and found.folder != identity.folder:
            found = None  # that of the run that this one was restored from, which may still be training
        if found:
            key, job = (path.read_text("utf-8-sig") for path in (run_dir.checkpoints / WRAPPED_KEY, run_dir.job))
            write_index(found.store, found.folder, replace(found.index, wrapped_key=key, job=job))
    except (OSError, HpctrainError) as error:
        raise CheckpointError(f"the backup still needs the old key, until you repeat this command: {error}") from None
    say(f"so is its backup {found}" if found else "it has no backup of its own there: others still need the old key")
