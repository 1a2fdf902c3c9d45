"""The service for `checkpoint.backup`: the repair at its start, the copying thread, the wait at its end."""

from __future__ import annotations

import errno
import io
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import Any, TypeVar

from hpctrain.base.fresh_files import afresh
from hpctrain.base.notes import warning
from hpctrain.base.url import is_url
from hpctrain.base.whole_file import write_json
from hpctrain.checkpoint import manifest
from hpctrain.comm.communicator import Communicator
from hpctrain.errors import CheckpointError, HpctrainError, InputError, SettingsError
from hpctrain.job.run_settings import RunSettings
from hpctrain.layout.rank_group import RankGroup
from hpctrain.run.outage import earlier_summary
from hpctrain.run.run_state import RunState
from hpctrain.run.saving.checkpoint_saver import Found
from hpctrain.run.service import Service
from hpctrain.run.start.decision import Start
from hpctrain.run_dir.backup_identity import BackupIdentity
from hpctrain.run_dir.identity import NO_STEP
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.security.access import Access
from hpctrain.security.cipher import SecretKey
from hpctrain.services.backup.find import FoundBackup, find_backup, inherited_backup
from hpctrain.services.backup.restore import restore
from hpctrain.services.backup.store import BackupStore
from hpctrain.services.backup.upload import Uploader

T = TypeVar("T")

log = logging.getLogger("hpctrain")

LOOK_SECONDS = 0.5
"""Between two looks for a new checkpoint."""
RETRY_SECONDS = 60.0
"""After a failed copy."""
_SILENCE_AT_START_SECONDS = 30.0
_SILENCE_AT_END_SECONDS = 1800.0
_OF_FAILING_DISKS = (errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.ESTALE)


class BackupService(Service):
    """Calls a `RunBackup` at the right moments of a run, and notes its failure in the summary."""

    def __init__(self, run: RunState) -> None:
        self._run = run
        self._backup = RunBackup(run.settings, run.run_dir, run.world.comm, run.note, run.warn, run.session.access)

    def find_checkpoint(self, find: Callable[[], Found]) -> Found:
        """Restore what the directory has lost."""
        return self._backup.open(self._run.loaded.start, find)

    def on_commit(self) -> None:
        """Begin to copy."""
        self._backup.start(self._run.run_dir.key)

    def on_completed_again(self) -> None:
        """Copy what an earlier start could not."""
        self._note_in_summary("")
        self._backup.start(self._run.run_dir.key, prunes=False)

    def finish(self, status: str) -> None:
        """Wait for the last copy. A stopped run catches up at its next start instead."""
        run = self._run
        if status != "completed":
            return
        if problem := self._backup.finish(lambda: bool(run.stop_request)):
            run.summary["backup_error"] = problem
            if run.world.rank == 0:
                self._note_in_summary(problem)

    def close(self) -> None:
        """See `Service`."""
        self._backup.close()

    def _note_in_summary(self, problem: str) -> None:
        """Add to summary.json why the last checkpoint has no backup; an empty `problem` removes that."""
        run_dir = self._run.run_dir
        summary = earlier_summary(run_dir)
        if summary and summary.pop("backup_error", "") != problem:
            write_json(run_dir.summary, {**summary, "backup_error": problem} if problem else summary)


class RunBackup:
    """All ranks call each method; only rank 0 uses the store."""

    def __init__(
        self,
        settings: RunSettings,
        run_dir: RunDir,
        comm: Communicator,
        note: Callable[[str], None],
        warn: Callable[[str], None],
        access: Access,
    ) -> None:
        """Another thread calls `warn`."""
        self._settings, self._comm, self._note, self._warn = settings, comm, note, warn
        self._run_dir = RunDir(run_dir.path.resolve())  # a script may change its directory, and `latest` may move
        self._ranks = RankGroup(comm.rank, comm.size, comm.gather_objects)
        self._ending, self._closed = threading.Event(), threading.Event()
        self._store = BackupStore(settings.checkpoint.backup, self._closed.is_set, access)
        self._uploader: Uploader | None = None
        self._copying: Future[None] | None = None
        self._warned: set[str] = set()
        self._last_problem = ""
        self._has_failed_test = False
        self._process = os.getpid()

    def open(self, start: Start, find_checkpoint: Callable[[], Found]) -> Found:
        """The result of `find_checkpoint`, after what the directory has lost is restored.

        Raises InputError for a wrong place, and CheckpointError.
        """
        if start.keeps_history and start.has_saved and start.checkpoint is None:
            found = self._find_newest(find_checkpoint)
        else:
            if start.keeps_history and start.has_saved:
                self._restore(after=sys.maxsize)
            found = find_checkpoint()
        testing = self._ranks.each(lambda: None if self._comm.rank else self._test_place())
        if self._wait(testing, _SILENCE_AT_START_SECONDS):
            self._ranks.each(lambda: self._refuse_wrong_place(testing.exception() if testing else None))
        elif testing:
            self._warn(f"{self._store.shown} does not answer: training begins without a backup so far")
        return found

    def start(self, key: SecretKey | None, *, prunes: bool = True) -> None:
        """From now on checkpoints are copied. `key`: that of the run. Rank 0."""
        run_dir = RunDir(self._run_dir.path, key)
        identity = BackupIdentity.read(run_dir) or BackupIdentity.draw(run_dir)
        identity.write(run_dir)
        keep = self._settings.checkpoint.backup_keep if prunes else sys.maxsize
        uploader = self._uploader = Uploader(self._store, run_dir, identity, keep, self._warn_once)
        uploader.remove_pins()
        self._copying = _in_thread(lambda: self._keep_copying(uploader))
        self._note(f"checkpoints are backed up to {self._store.shown}/{identity.folder}")

    def finish(self, is_asked_to_stop: Callable[[], bool]) -> str:
        """Wait for the copy of the last checkpoint of a completed run. Returns why there is none, or else ""."""
        self._ending.set()
        if not self._wait(self._copying, _SILENCE_AT_END_SECONDS, is_asked_to_stop) and self._copying:
            self._warn_of_last("the wait for it was ended")
        return self._ranks.once(lambda: self._last_problem)

    def close(self) -> None:
        """Abandon a copy in progress. Any rank alone."""
        self._closed.set()
        self._ending.set()
        if self._uploader and self._copying and self._process == os.getpid():
            wait([self._copying], LOOK_SECONDS)
            self._uploader.remove_pins()

    def _find_newest(self, find_checkpoint: Callable[[], Found]) -> Found:
        """Files that are missing or cut are seen at once; other damage only when the ranks read a checkpoint."""
        listed = self._ranks.once(self._newest_complete_step)
        self._restore(after=listed)
        try:
            checkpoint, notes = find_checkpoint()
        except CheckpointError:
            if not self._restore(after=NO_STEP):
                raise
            return find_checkpoint()
        if checkpoint and checkpoint.step < listed and self._restore(after=checkpoint.step):
            return find_checkpoint()
        return checkpoint, notes

    def _newest_complete_step(self) -> int:
        storage = self._run_dir.storage
        complete = (name for name in manifest.newest_first(storage) if manifest.is_complete(storage, name))
        return next((int(manifest.step_of(name)) for name in complete), NO_STEP)

    def _restore(self, *, after: int) -> bool:
        """Whether something was restored. A run that has a checkpoint goes on if the store fails."""
        try:
            backups = self._on_rank_0(self._look_up, inf if after == NO_STEP else _SILENCE_AT_START_SECONDS) or []
            notes = self._on_rank_0(lambda: self._fetch(backups, after), inf) or []
        except HpctrainError as error:
            if after == NO_STEP:
                raise
            self._note(f"the run is not compared with its backup: {str(error).partition('. Try again')[0]}")
            return False
        afresh(self._run_dir.checkpoints)
        for note in notes:
            self._note(note)
        return self._ranks.once(lambda: bool(notes))

    def _look_up(self) -> list[FoundBackup]:
        """The run's backup, and an earlier one that may have its best checkpoint."""
        backup = find_backup(self._store, self._run_dir)
        if backup is None or (self._run_dir.has_checkpoint and backup.replaces(self._run_dir)):
            return []
        with suppress(OSError, HpctrainError):
            earlier = inherited_backup(self._store, self._run_dir)
            if earlier and earlier.folder != backup.folder and earlier.last_step is not None:
                return [backup, earlier]
        return [backup]

    def _fetch(self, backups: list[FoundBackup], after: int) -> list[str]:
        notes = []
        for backup in backups:
            notes += restore(backup, self._run_dir, after=after)
            after = sys.maxsize
        return notes

    def _on_rank_0(self, work: Callable[[], T], silence_seconds: float) -> T | None:
        """Its result there; None on other ranks, or if the store is silent. Its error is raised on all."""
        future = None if self._comm.rank else _in_thread(work)
        is_done = self._wait(future, silence_seconds)
        return self._ranks.each(lambda: future.result() if future and is_done else None)

    def _wait(self, work: Future[Any] | None, silence_seconds: float, gives_up: Callable[[], bool] = bool) -> bool:
        """Whether the work of rank 0 got done. The ranks keep meeting, so that a long copy is not taken for a stall."""
        began = time.monotonic()
        while True:
            is_done = work is None or bool(wait([work], LOOK_SECONDS).done)
            is_silent = not is_done and time.monotonic() - max(began, self._store.active_at) > silence_seconds
            self._comm.idle_barrier()
            votes = self._comm.gather_objects((is_done, is_silent or gives_up()))
            if votes[0][0] or any(has_given_up for _, has_given_up in votes):
                return votes[0][0]

    def _test_place(self) -> Future[None] | None:
        """Returns the test of the store; None if it has passed at an earlier start, so that an error is a failure."""
        run_dir, store, settings = self._run_dir, self._store, self._settings.checkpoint
        if not is_url(settings.backup) and Path(settings.backup).resolve().is_relative_to(run_dir.path):
            raise SettingsError(
                f"checkpoint.backup is {store.shown}, which would be lost with the run directory {run_dir.path}: "
                "name a place outside of it"
            )
        known = BackupIdentity.read(run_dir)
        if known and known.place == store.shown:
            return None

        def write_and_read() -> None:
            folder = BackupIdentity.draw(run_dir).folder  # without an index it is nobody's backup
            store.upload(io.BytesIO(b"test"), f"{folder}/test")
            with suppress(OSError):  # a store may forbid it
                store.remove(folder)

        return _in_thread(write_and_read)

    def _refuse_wrong_place(self, error: BaseException | None) -> None:
        if isinstance(error, InputError) or (isinstance(error, OSError) and error.errno not in _OF_FAILING_DISKS):
            self._closed.set()
            raise SettingsError(f"checkpoint.backup: {self._store.shown} cannot be written: {_reason(error)}")
        if error:
            self._has_failed_test = True
            self._warn_of_failure(error)

    def _keep_copying(self, uploader: Uploader) -> None:
        copied: object = None
        retry_at = time.monotonic() + RETRY_SECONDS if self._has_failed_test else 0.0
        is_last = False
        while not (is_last or self._closed.is_set()):
            is_last = self._ending.is_set()
            try:
                published = self._published()
                if is_last or (published != copied and time.monotonic() >= retry_at):
                    if uploader.identity.place != self._store.shown:
                        uploader.register()
                    if name := uploader.update():
                        log.info("%s is backed up", name)
                    if retry_at:
                        self._warn(f"the backup to {self._store.shown} works again")
                    copied, retry_at = published, 0.0
            except Exception as error:  # whatever the client of a store raises must not end the copies
                if self._closed.is_set():
                    return
                if is_last:
                    self._warn_of_last(_reason(error))
                elif not retry_at:
                    self._warn_of_failure(error)
                retry_at = time.monotonic() + RETRY_SECONDS
            self._ending.wait(LOOK_SECONDS)

    def _published(self) -> dict[str, tuple[int, int]]:
        """Changes with the checkpoints and with best.json."""
        versions = {}
        for path in self._run_dir.checkpoints.glob("[!.]*"):
            with suppress(FileNotFoundError):
                status = path.stat()
                versions[path.name] = status.st_ino, status.st_mtime_ns
        return versions

    def _warn_once(self, message: str) -> None:
        if message not in self._warned and not self._closed.is_set():
            self._warned.add(message)
            self._warn(message)

    def _warn_of_failure(self, error: BaseException) -> None:
        self._warn(
            warning(
                "backup-failed",
                f"no backup to {self._store.shown}: {_reason(error)}. Training goes on, and it is tried again",
            )
        )

    def _warn_of_last(self, reason: str) -> None:
        self._last_problem = f"the last checkpoint is not backed up to {self._store.shown}: {reason}"
        self._warn(warning("backup-failed", f"{self._last_problem}. To copy it, resume the run"))


def _reason(error: BaseException) -> str:
    return getattr(error, "strerror", None) or str(error)


def _in_thread(work: Callable[[], T]) -> Future[T]:
    """In a daemon thread: the exit of the process would wait for that of an executor, and so for a hung store."""
    future: Future[T] = Future()

    def run() -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # they are for the main thread
        try:
            future.set_result(work())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, name="hpctrain backup", daemon=True).start()
    return future
