"""The storage of checkpoints in a folder that all nodes see.

    checkpoints/
      step-00000100/                      a checkpoint; `manifest` describes its files
      .step-00000200.1f3a.partial/        a draft, or left by a writer that died
      .step-00000100.9c04.replaced/       moved aside briefly for a new step-00000100
      wrapped-key.json                    in an encrypted run: see `security/keys.py`

A directory gets its final name by one rename, after every byte of it has been synced. One job writes into a run's
directory; any number may read.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import secrets
import shutil
import stat
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, BinaryIO

from hpctrain.base.fresh_files import afresh
from hpctrain.base.whole_file import room_for, why_not_written
from hpctrain.checkpoint.storage import NewFile
from hpctrain.security.cipher import SecretKey
from hpctrain.security.keys import WRAPPED_KEY

WRITE_BACK_BYTES = 4 * 2**20
"""The disk starts to write each time a file has grown by this much, while the rest is hashed."""
_TAIL_BYTES = 64 * 2**20  # of a file, for `_write_back`: the system visits every cached page of the range


@dataclass(frozen=True)
class Folder:
    """Implements `Storage`: a directory for each checkpoint in `path`, which is created with the first."""

    path: Path
    key: SecretKey | None = None
    heads: dict[str, Any] | None = field(default=None, compare=False)

    def location(self, name: str = "") -> Path:
        """The directory of a checkpoint."""
        return self.path / name

    def names(self) -> list[str]:
        """One that was moved aside counts if no new one is in its place."""
        if self.heads is None:  # a writer has made all changes itself
            afresh(self.path)
        complete = [path for path in self.path.glob("step-*") if re.fullmatch(r"step-\d{8,}", path.name)]
        aside = [path for path in self.path.glob(".step-*.replaced") if not _place(path).exists()]
        return [path.name for path in complete + aside]

    def sizes(self, name: str) -> dict[str, int]:
        """Only regular files."""
        with os.scandir(name if _is_draft(name) else self.path / name) as entries:
            return {entry.name: entry.stat().st_size for entry in entries if entry.is_file()}

    def open(self, name: str, file: str) -> BinaryIO:
        """Refuses a pipe or a device: reading it might never end."""
        path = Path(name, file) if _is_draft(name) else self.path / name / file
        if not stat.S_ISREG(path.stat().st_mode):
            raise OSError(errno.EINVAL, "it is no regular file")
        return open(path, "rb")

    def begin(self, name: str) -> str:
        """A hidden directory. Its name is its whole path, so all ranks write into the folder of the one that began."""
        draft = _hidden(self.path / name, "partial")
        with _explaining(self.path):
            self.path.mkdir(parents=True, exist_ok=True)
            self._tidy()
            draft.mkdir()
        return f"{self.path}/{draft.name}"

    def create(self, draft: str, file: str) -> NewFile:
        """It is synced when it is closed."""
        if not os.path.isdir(draft):  # its name is new, but this node may remember an earlier folder above it, or none
            afresh(draft)
        return _GrowingFile(Path(draft, file), self.path)

    def publish(self, draft: str, name: str) -> None:
        """Rename the directory."""
        final = self.path / name
        if self.heads:
            self.heads.pop(name, None)
        with _explaining(self.path):
            sync_path(Path(draft))
            if final.exists():
                os.rename(final, _hidden(final, "replaced"))
            os.rename(draft, final)
            sync_path(self.path)
        with contextlib.suppress(OSError):  # the next writer tries again
            self._tidy()
            if self.key:
                os.utime(self.path / WRAPPED_KEY)  # scratch file systems purge files by their age

    def remove(self, name: str) -> None:
        """Hide the directory, then delete it."""
        with _explaining(self.path):
            if not _is_draft(name):
                os.rename(self.path / name, _hidden(self.path / name.lstrip("."), "partial"))
            self._tidy()

    def room_for(self, num_bytes: int, why: str) -> str:
        """Asks the file system."""
        return room_for(self.path, num_bytes, why)

    def _tidy(self) -> None:
        """Delete what is hidden; but a replaced checkpoint returns if the new one is not in place."""
        for aside in self.path.glob(".step-*.replaced"):
            final = _place(aside)
            os.rename(aside, _hidden(final, "partial") if final.exists() else final)
        for partial in self.path.glob(".step-*.partial"):
            shutil.rmtree(partial, ignore_errors=True)


class _GrowingFile:
    """Implements `NewFile`: the disk writes it while it grows."""

    def __init__(self, path: Path, folder: Path) -> None:
        self._folder = folder
        self._num_waiting = 0  # bytes since the last `_write_back`
        with _explaining(folder):
            self._file = open(path, "wb")  # noqa: SIM115 # see `close`

    def write(self, content: bytes | memoryview) -> None:
        with _explaining(self._folder):
            self._num_waiting += self._file.write(content)
        if self._num_waiting >= WRITE_BACK_BYTES:
            self._num_waiting = 0
            _write_back(self._file)

    def close(self) -> None:
        with _explaining(self._folder), self._file:
            self._file.flush()
            os.fsync(self._file.fileno())


@contextlib.contextmanager
def _explaining(folder: Path) -> Iterator[None]:
    """Add the cause to the error of a write, before anything is cleaned up."""
    try:
        yield
    except OSError as error:
        error.strerror = why_not_written(error, folder)
        raise


def _write_back(file: BinaryIO) -> None:
    """Start to write the end of a growing file to disk, without waiting, and free its pages that are on disk already.

    The rest of the file reuses these pages, which is faster than taking new ones for all of it.
    """
    if hasattr(os, "posix_fadvise"):  # not on macOS
        with contextlib.suppress(OSError):  # it is only advice: errors of the disk are raised by `fsync`
            os.posix_fadvise(file.fileno(), max(0, file.tell() - _TAIL_BYTES), 0, os.POSIX_FADV_DONTNEED)


def sync_path(path: Path) -> None:
    """Return when a file, or the entries of a directory, would survive a power failure. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _is_draft(name: str) -> bool:
    return "/" in name


def _hidden(final: Path, kind: str) -> Path:
    """The temporary name of a checkpoint that is being written or deleted ("partial"), or replaced ("replaced")."""
    return final.with_name(f".{final.name}.{secrets.token_hex(4)}.{kind}")


def _place(aside: Path) -> Path:
    """The final name of a checkpoint that was moved aside."""
    return aside.with_name(aside.name.split(".")[1])
