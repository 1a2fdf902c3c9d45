"""`Uploader`: brings the backup of a run up to date with its directory.

It never follows a loss: what the directory lacks stays in the backup as it is.
"""

from __future__ import annotations

import hashlib
import os
import secrets
import shutil
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from hpctrain.base.notes import warning
from hpctrain.base.whole_file import link_or_copy
from hpctrain.checkpoint import best, manifest
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.frozen_base import copy_name, file_hashes
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.errors import AuthenticationError, CheckpointError
from hpctrain.layout.rank_group import ALONE
from hpctrain.run_dir.backup_identity import BackupIdentity
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.security.keys import WRAPPED_KEY
from hpctrain.services.backup.index import COPY_FOLDER, BackupCopy, BackupIndex, read_index, write_index
from hpctrain.services.backup.store import BackupStore

_PINS = ".backup-"


class Uploader:
    """For the process that holds the lock of the run directory. Methods raise OSError and HpctrainError."""

    def __init__(
        self, store: BackupStore, run_dir: RunDir, identity: BackupIdentity, keep: int, warn: Callable[[str], None]
    ) -> None:
        self.store, self.run_dir, self.identity = store, run_dir, identity
        self._keep, self._warn = keep, warn
        self._storage = Folder(run_dir.checkpoints, run_dir.key, heads={})

    def register(self) -> None:
        """Create the folder of the run, and note that in the run directory."""
        write_index(self.store, self.identity.folder, self._index())
        self.identity = replace(self.identity, place=self.store.shown)
        self.identity.write(self.run_dir)

    def remove_pins(self) -> None:
        """Those of a copy that was interrupted."""
        for pins in self.run_dir.path.glob(f"{_PINS}*"):
            shutil.rmtree(pins, ignore_errors=True)

    def update(self) -> str:
        """Copy the newest whole checkpoint and the best, unless that is done, and remove old copies.

        Returns the name of the newest copy; "" if there is none.
        """
        run_dir, index = self.run_dir, self._index()
        if index.checkpoints:  # without, the others may be all that a lost index has left
            self._remove_others(index)
        with TemporaryDirectory(prefix=_PINS, dir=run_dir.path, ignore_cleanup_errors=True) as pins:
            best_text = _text(run_dir.checkpoints / best.NAME) or index.best
            if best_text:
                Path(pins, best.NAME).write_text(best_text, "utf-8")
            best_names = sorted(best.kept_names(Path(pins)) | best.kept_names(run_dir.checkpoints))
            copies = self._copy_checkpoints(Folder(Path(pins), run_dir.key), best_names, index.checkpoints)
            if not copies:
                return ""
            run_files = self._upload("run", self._run_files(index.run_files, Path(pins)))
        kept = [
            copy
            for place, copy in enumerate(copies)
            if place < self._keep or copy.name in best_names or copy.step > copies[0].step
        ]
        index = BackupIndex(
            checkpoints=kept,
            run_files=run_files,
            job=_text(run_dir.job) or index.job,
            best=best_text,
            best_names=best_names,
            wrapped_key=_text(run_dir.checkpoints / WRAPPED_KEY) or index.wrapped_key,
            identity=_text(run_dir.identity) or index.identity,
            bases=self._copy_bases(index.bases),
        )
        write_index(self.store, self.identity.folder, index)
        self._remove_others(index)
        self._keep_fresh(index)
        return kept[0].name

    def _keep_fresh(self, index: BackupIndex) -> None:
        """File systems may purge files by their age, and a base or a best checkpoint is uploaded only once."""
        with suppress(OSError):
            os.utime(self.run_dir.backup)
        for copy in (*index.bases, *index.checkpoints):
            if copy in index.bases or copy.name in index.best_names:
                for file in copy.files:
                    self.store.touch(f"{self.identity.folder}/{copy.folder}/{file}")

    def _copy_bases(self, earlier: list[BackupCopy]) -> list[BackupCopy]:
        """A base never changes, so it is uploaded once. One that is unfinished or damaged is not."""
        copies = {copy.name: copy for copy in earlier if self._exists(copy)}
        for folder in self.run_dir.kept_bases():
            files = sorted(path.name for path in folder.glob("[!.]*"))
            if folder.name in copies:
                continue
            if copy_name(file_hashes(folder, files, ALONE)) == folder.name:
                copies[folder.name] = self._upload(folder.name, [folder / file for file in files])
            else:
                self._warn(f"not backed up: {folder} is unfinished, or was changed")
        return [*copies.values()]

    def _run_files(self, earlier: BackupCopy | None, spare: Path) -> list[Path]:
        """The files of the run directory; in `spare`, those that only the earlier copy has.

        A summary is not lost if it is missing: the run has gone on.
        """
        paths = []
        for path in self.run_dir.backed_up:
            if path.is_file():
                paths.append(path)
            elif earlier and path.name in earlier.files and path != self.run_dir.summary:
                with suppress(FileNotFoundError):
                    file = f"{self.identity.folder}/{earlier.folder}/{path.name}"
                    if self.store.download(file, spare / path.name) == earlier.files[path.name]:
                        paths.append(spare / path.name)
        return paths

    def _index(self) -> BackupIndex:
        try:
            if index := read_index(self.store, self.identity.folder):
                return index
            if self.identity.place == self.store.shown:
                self._warn(f"the backup of this run in {self.store.shown} is gone, and made anew: is its disk mounted?")
        except CheckpointError as error:
            self._warn(f"{error}: the backup is made anew")
        return BackupIndex(self.identity.restored_from, shared_step=self.identity.shared_step)

    def _copy_checkpoints(self, pins: Folder, best_names: list[str], copies: list[BackupCopy]) -> list[BackupCopy]:
        """`copies` with the new ones, newest first."""
        pinned_best = [name for name in best_names if self._pin(name, pins)]
        for name in manifest.newest_first(self._storage):
            if (name in pinned_best or self._pin(name, pins)) and (copy := self._copy(name, pins, copies)):
                if copy not in copies:
                    copies = [copy, *(other for other in copies if other.name != name)]
                break
        for name in pinned_best:
            if (copy := self._copy(name, pins, copies)) and copy not in copies:
                copies = [*(other for other in copies if other.name != name), copy]
        return copies

    def _pin(self, name: str, pins: Folder) -> bool:
        """Hard links keep the files of a checkpoint while it is pruned or replaced. False if it is gone already."""
        if name.startswith("."):  # moved aside for a new one
            return False
        pins.location(name).mkdir(exist_ok=True)
        try:
            for file in self.run_dir.storage.sizes(name):
                link_or_copy(self.run_dir.checkpoints / name / file, pins.location(name) / file)
        except FileNotFoundError:
            return False
        return True

    def _copy(self, name: str, pins: Folder, copies: list[BackupCopy]) -> BackupCopy | None:
        """The copy of a checkpoint, which may be one of `copies`; None if the checkpoint is damaged."""
        path = pins.location(name)
        try:
            sha256 = hashlib.sha256((path / manifest.NAME).read_bytes()).hexdigest()
            for copy in copies:
                if (copy.name, copy.files.get(manifest.NAME)) == (name, sha256) and self._exists(copy):
                    return copy
            Checkpoint(pins, name).verify()
        except (CheckpointError, AuthenticationError, FileNotFoundError) as error:
            self._warn(
                warning(
                    "backup-failed", f"not backed up: {error}".replace(str(pins.path), str(self.run_dir.checkpoints))
                )
            )
            return None
        return self._upload(name, sorted(path.iterdir()))

    def _exists(self, copy: BackupCopy) -> bool:
        return {*copy.files} <= {*self.store.names(f"{self.identity.folder}/{copy.folder}")}

    def _upload(self, name: str, paths: Iterable[Path]) -> BackupCopy:
        folder, files = f"{name}.{secrets.token_hex(4)}", {}
        try:
            for path in paths:
                with path.open("rb") as source:
                    files[path.name] = self.store.upload(source, f"{self.identity.folder}/{folder}/{path.name}")
        except (OSError, CheckpointError):
            with suppress(OSError):
                self.store.remove(f"{self.identity.folder}/{folder}")
            raise
        return BackupCopy(folder, files)

    def _remove_others(self, index: BackupIndex) -> None:
        """Old and half-made copies. A store that forbids it still gets new ones."""
        named = {copy.folder for copy in (*index.checkpoints, *index.bases, index.run_files) if copy}
        try:
            for name in self.store.names(self.identity.folder):
                if COPY_FOLDER.fullmatch(name) and name not in named:
                    self.store.remove(f"{self.identity.folder}/{name}")
        except OSError as error:
            self._warn(f"old copies in {self.store.shown} cannot be removed: {error.strerror or error}")


def _text(path: Path) -> str:
    try:
        return path.read_text("utf-8-sig")
    except FileNotFoundError:
        return ""
