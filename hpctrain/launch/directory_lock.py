"""Directory lock: one job at a time writes into a run or study directory.

A job holds two locks on DIR/.lock, which the system releases when the process ends in any way: a record lock (`fcntl`),
which reaches other nodes on more file systems, and a `flock`, the only one that other releases take and see.

Some file systems have no locks, or keep them within a node, and no call tells which. So the file names its owner, who
counts up a heartbeat in it: a job that gets the locks from an owner on another host first waits for that to stop.
`docs/architecture.md` has the file systems.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import json
import os
import platform
import signal
import struct
import threading
import time
from collections.abc import Callable, Iterator
from datetime import datetime
from enum import Enum, auto
from pathlib import Path
from typing import Any

from hpctrain.base.fresh_files import afresh
from hpctrain.base.whole_file import read_json_object, why_not_written
from hpctrain.errors import EnvironmentProblem, InputError
from hpctrain.launch.environment import slurm_job_id, slurm_restarts

LOCK = ".lock"
SECONDS_FOR_THE_DYING = 5.0
"""Time to wait for the ranks of a killed job, which hold the lock until they have ended."""
HEARTBEAT_SECONDS = 3.0
NO_LOCKS = (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP, errno.EINVAL, 524)
"""Answers of a file system that lacks a kind of lock. 524 is the kernel's ENOTSUPP, which Cray's DVS passes on."""

_MISSED_BEATS = 3  # of an owner that counts as dead
_STALE_SECONDS = 300.0  # an older file has no living owner, even if the clocks of hosts differ
_F_OFD_SETLK = 37  # Linux; a Python that was built with old headers, as conda-forge's, lacks the name
_OPEN: set[int] = set()  # the descriptors of the locks of this process


def _leave_to_parent() -> None:
    """A forked process, such as the worker of a loader, would keep the locks after its parent has ended."""
    while _OPEN:
        with open(os.devnull, "rb") as nothing:
            os.dup2(nothing.fileno(), _OPEN.pop(), inheritable=False)  # `hold` may still close this number


os.register_at_fork(after_in_child=_leave_to_parent)


class _Lock(Enum):
    """The result of an attempt to lock."""

    HELD = auto()
    BUSY = auto()
    UNSUPPORTED = auto()


@contextlib.contextmanager
def hold(directory: Path, instead: str) -> Iterator[None]:
    """Hold the lock of an existing directory. One process of a job calls it; child processes do not hold it.

    Raises InputError if another job holds it, with the owner and the advice `instead`; and EnvironmentProblem if the
    directory is not writable.
    """
    path = afresh(directory) / LOCK
    with contextlib.ExitStack() as stack:
        with _writing(path):
            descriptor, is_new = _open(path)
        stack.callback(os.close, descriptor)
        _OPEN.add(descriptor)
        stack.callback(_OPEN.discard, descriptor)
        lock = _lock(descriptor, path)
        holder = read_json_object(path) or {}
        if not _is_this_job_before(holder) and (lock is _Lock.BUSY or (not is_new and _is_alive(holder, lock, path))):
            holder = read_json_object(path) or {}  # it may have been written meanwhile
            raise InputError(
                f"{directory} is in use by another job{_in_words(holder)}: {instead}. If that job and its node "
                f"no longer exist, remove {path}"
            )
        owner = _this_process()
        with _writing(path):
            _write(descriptor, owner)
        stack.enter_context(_heartbeat(descriptor, owner))
        afresh(directory)  # the owner before may have written while this job waited
        yield


def is_locked(directory: Path) -> bool:
    """Whether the file system would keep this process out of a directory that a job holds."""
    with (directory / LOCK).open("r+b") as file:
        return _lock_both(file.fileno()) is _Lock.BUSY


@contextlib.contextmanager
def _writing(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise EnvironmentProblem(f"{path} cannot be written: {why_not_written(error, path)}") from None


def _open(path: Path) -> tuple[int, bool]:
    """The descriptor, and whether this call made the file: of jobs that start together only one does."""
    try:
        return os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o666), True
    except FileExistsError:
        return os.open(path, os.O_RDWR | os.O_CREAT, 0o666), False


def _lock(descriptor: int, path: Path) -> _Lock:
    deadline = time.monotonic() + SECONDS_FOR_THE_DYING
    try:
        while (lock := _lock_both(descriptor)) is _Lock.BUSY and time.monotonic() < deadline:
            time.sleep(0.1)
    except OSError as error:
        raise EnvironmentProblem(f"{path} cannot be locked: {error.strerror}") from None
    return lock


def _lock_both(descriptor: int) -> _Lock:
    """Take each kind of lock that the file system has, or none."""
    # The lock of an open file description (OFD): an ordinary one would end when this process reads the file by name.
    whole_file = struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)
    flock = _attempt(lambda: fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB))
    if flock is _Lock.BUSY:
        return flock
    record = _attempt(lambda: fcntl.fcntl(descriptor, _F_OFD_SETLK, whole_file))
    if record is _Lock.BUSY and flock is _Lock.HELD:
        # Where a flock is a record lock, as on NFS, our own may be in the way. Then one of the two is enough.
        fcntl.flock(descriptor, fcntl.LOCK_UN)
        return _attempt(lambda: fcntl.fcntl(descriptor, _F_OFD_SETLK, whole_file))
    return flock if record is _Lock.UNSUPPORTED else record


def _attempt(lock: Callable[[], object]) -> _Lock:
    try:
        lock()
    except OSError as error:
        if error.errno in (errno.EAGAIN, errno.EACCES):
            return _Lock.BUSY
        if error.errno in NO_LOCKS:
            return _Lock.UNSUPPORTED
        raise
    return _Lock.HELD


def _is_alive(holder: dict[str, Any], lock: _Lock, path: Path) -> bool:
    """Whether the heartbeat of an owner goes on, although no lock has kept this job out. May take some seconds."""
    is_here = holder.get("host") == platform.node()
    if is_here and (lock is _Lock.HELD or holder.get("pid") == os.getpid()):
        return False
    with contextlib.suppress(OSError):
        if time.time() - path.stat().st_mtime > _STALE_SECONDS:
            return False
    if holder and "heartbeat" not in holder:
        return False
    # The file is empty while the job that has made it is about to write.
    deadline = time.monotonic() + HEARTBEAT_SECONDS * (_MISSED_BEATS if holder else 0.5)
    while time.monotonic() < deadline:
        time.sleep(HEARTBEAT_SECONDS / 10)
        if (now := read_json_object(path)) and now != holder:
            return "heartbeat" in now
    return False


@contextlib.contextmanager
def _heartbeat(descriptor: int, owner: dict[str, Any]) -> Iterator[None]:
    """Count up the heartbeat in the file, in a thread; at the end remove it, so that the next job need not wait."""
    ended, process = threading.Event(), os.getpid()

    def beat() -> None:
        while not ended.wait(HEARTBEAT_SECONDS):
            owner["heartbeat"] += 1
            with contextlib.suppress(OSError):  # the job's own files will report a failing file system
                _write(descriptor, owner)

    thread = threading.Thread(target=beat, name="hpctrain directory lock", daemon=True)
    # The thread inherits the mask: a signal that the main thread blocks for a while must not arrive through it.
    before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        thread.start()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
    try:
        yield
    finally:
        if process == os.getpid():  # and not a process that was forked from it
            ended.set()
            thread.join()
            del owner["heartbeat"]
            with contextlib.suppress(OSError):
                _write(descriptor, owner)


def _write(descriptor: int, owner: dict[str, Any]) -> None:
    os.ftruncate(descriptor, os.pwrite(descriptor, json.dumps(owner).encode(), 0))
    with contextlib.suppress(OSError):
        os.fsync(descriptor)  # NFS would keep it on this host for half a minute


def _this_process() -> dict[str, Any]:
    return {
        "host": platform.node(),
        "pid": os.getpid(),
        "since": datetime.now().astimezone().isoformat(timespec="seconds"),
        "slurm_job": slurm_job_id(),
        "slurm_restarts": slurm_restarts(),
        "heartbeat": 0,
    }


def _is_this_job_before(holder: dict[str, Any]) -> bool:
    """Whether the owner is an earlier start of this Slurm job, which cannot run any more."""
    job = slurm_job_id()
    return job is not None and holder.get("slurm_job") == job and holder.get("slurm_restarts") != slurm_restarts()


def _in_words(holder: dict[str, Any]) -> str:
    if not holder:
        return ""
    job = f" (Slurm job {holder['slurm_job']})" if holder.get("slurm_job") else ""
    return f", process {holder.get('pid')} on {holder.get('host')}{job}, since {holder.get('since')}"
