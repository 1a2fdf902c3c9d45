"""`RunBackup`: `checkpoint.backup` in a run: the fallback at its start, the copying thread, the wait at its end."""

from __future__ import annotations

import errno
import logging
import os
import signal
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import Any, TypeVar

from hpctrain.backup.identity import BackupIdentity
from hpctrain.backup.restore import find_backup, restore
from hpctrain.backup.store import BackupStore
from hpctrain.backup.upload import Uploader
from hpctrain.comm.communicator import Communicator
from hpctrain.encryption.cipher import SecretKey
from hpctrain.errors import CheckpointError, InputError, SettingsError
from hpctrain.job.run_settings import RunSettings
from hpctrain.layout.rank_group import RankGroup
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.url import is_url

T = TypeVar("T")

log = logging.getLogger("hpctrain")

LOOK_SECONDS = 0.5
"""Between two looks for a new checkpoint."""
RETRY_SECONDS = 60.0
"""After a failed copy."""
_SILENCE_AT_START_SECONDS = 30.0
_SILENCE_AT_END_SECONDS = 1800.0
_OF_FAILING_DISKS = (errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.ESTALE)


class RunBackup:
    """All ranks call each method; only rank 0 uses the store."""

    def __init__(
        self,
        settings: RunSettings,
        run_dir: RunDir,
        comm: Communicator,
        note: Callable[[str], None],
        warn: Callable[[str], None],
    ) -> None:
        """Another thread calls `warn`."""
        self._settings, self._comm, self._note, self._warn = settings, comm, note, warn
        self._run_dir = RunDir(run_dir.path.resolve())  # a script may change its directory, and `latest` may move
        self._ranks = RankGroup(comm.rank, comm.size, comm.gather_objects)
        self._ending, self._closed = threading.Event(), threading.Event()
        self._store = BackupStore(settings.checkpoint.backup, self._closed.is_set, settings.run.access)
        self._uploader: Uploader | None = None
        self._copying: Future[None] | None = None
        self._warned: set[str] = set()
        self._process = os.getpid()

    def open(self, find_checkpoint: Callable[[], T], key: Callable[[], SecretKey | None] = lambda: None) -> T:
        """The result of `find_checkpoint`, after a restore if it needs one. From then on checkpoints are copied.

        `key`: returns that of the run, after `find_checkpoint`. Raises InputError for a wrong place, and
        CheckpointError.
        """
        is_auto = self._settings.run.resume == "auto"
        if is_auto and not self._comm.gather_objects(self._comm.rank == 0 and self._run_dir.has_checkpoint)[0]:
            self._restore()
        try:
            found = find_checkpoint()
        except CheckpointError:
            if not (is_auto and self._restore()):
                raise
            found = find_checkpoint()
        self._run_dir = RunDir(self._run_dir.path, key())
        registering = self._ranks.each(lambda: None if self._comm.rank else self._start())
        if self._wait(registering, _SILENCE_AT_START_SECONDS):
            self._ranks.each(lambda: self._refuse_wrong_place(registering.exception() if registering else None))
        elif registering:
            self._warn(f"{self._store.shown} does not answer: training begins without a backup so far")
        return found

    def finish(self, is_asked_to_stop: Callable[[], bool]) -> None:
        """Wait for the copy of the last checkpoint of a completed run."""
        self._ending.set()
        if not self._wait(self._copying, _SILENCE_AT_END_SECONDS, is_asked_to_stop) and self._copying:
            self._warn_of_last("the wait for it was ended")

    def close(self) -> None:
        """Abandon a copy in progress. Any rank alone."""
        self._closed.set()
        self._ending.set()
        if self._uploader and self._copying and self._process == os.getpid():
            wait([self._copying], LOOK_SECONDS)
            self._uploader.remove_pins()

    def _restore(self) -> bool:
        def fetch() -> list[str]:
            found = find_backup(self._store, self._run_dir, of_any_time=not self._settings.run.dir)
            return restore(found, self._run_dir) if found else []

        fetching = None if self._comm.rank else _in_thread(fetch)
        self._wait(fetching, inf)
        notes = self._ranks.collect(lambda: fetching.result() if fetching else [])[0]
        for note in notes:
            self._note(note)
        return bool(notes)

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

    def _start(self) -> Future[None] | None:
        """Returns the test of the store; None if it has passed at an earlier start, so that an error is a failure."""
        run_dir, store, settings = self._run_dir, self._store, self._settings.checkpoint
        if not is_url(settings.backup) and Path(settings.backup).resolve().is_relative_to(run_dir.path):
            raise SettingsError(
                f"checkpoint.backup is {store.shown}, which would be lost with the run directory {run_dir.path}: "
                "name a place outside of it"
            )
        is_continued = run_dir.has_checkpoint or self._settings.run.resume == "auto"
        identity = BackupIdentity.read(run_dir) if is_continued else None
        if identity is None:
            identity = BackupIdentity.draw(run_dir)
            identity.write(run_dir)
        uploader = self._uploader = Uploader(store, run_dir, identity, settings.backup_keep, self._warn_once)
        uploader.remove_pins()
        registering = None if identity.place == store.shown else _in_thread(uploader.register)
        self._copying = _in_thread(lambda: self._keep_copying(uploader, registering))
        self._note(f"checkpoints are backed up to {store.shown}/{identity.folder}")
        return registering

    def _refuse_wrong_place(self, error: BaseException | None) -> None:
        if isinstance(error, InputError) or (isinstance(error, OSError) and error.errno not in _OF_FAILING_DISKS):
            self._closed.set()
            if not self._run_dir.has_checkpoint:  # with the right place, the next start has to look for a backup
                self._run_dir.backup.unlink(missing_ok=True)
            raise SettingsError(f"checkpoint.backup: {self._store.shown} cannot be written: {_reason(error)}")
        if error:
            self._warn_of_failure(error)

    def _keep_copying(self, uploader: Uploader, registering: Future[None] | None) -> None:
        copied: object = {}
        retry_at = time.monotonic() + RETRY_SECONDS if registering and registering.exception() else 0.0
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
        self._warn(f"no backup to {self._store.shown}: {_reason(error)}. Training goes on, and it is tried again")

    def _warn_of_last(self, reason: str) -> None:
        self._warn(
            f"the last checkpoint is not backed up to {self._store.shown}: {reason}. To copy it, start the run again "
            "with run.resume=auto"
        )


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
