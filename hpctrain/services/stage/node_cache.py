"""Node cache: copies of files in the local storage of a node, shared by the ranks of several jobs.

    <parent>/hpctrain-<user id>/
      environment-0f3c...          a complete copy
      environment-0f3c....k2x.new  a copy that is being written

Every process that writes or reads a copy holds a shared lock (flock) on its folder, which the system releases when the
process ends in any way. Unlocked copies can be evicted: by the last rank of a job, and by the next job if a job was
killed.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path

from hpctrain.launch.directory_lock import NO_LOCKS


class Copy:
    """A copy that this process has locked, until `release`.

    Attributes:
        path: its folder, which replaces "/" in the original paths.
    """

    def __init__(self, path: Path, descriptor: int) -> None:
        self.path = path
        self._descriptor = descriptor

    def release(self) -> None:
        """Release the lock."""
        os.close(self._descriptor)


class NodeCache:
    """The copies of this user in a folder of this node.

    Attributes:
        folder: where they are.
    """

    def __init__(self, parent: Path) -> None:
        self.folder = parent / f"hpctrain-{os.geteuid()}"

    def acquire(self, name: str) -> Copy | None:
        """Lock and return the copy `name`; None if it does not exist. Raises OSError if the folder is not usable."""
        self._open()
        path = self.folder / name
        descriptor = _lock(path, fcntl.LOCK_SH)
        return None if descriptor is None else Copy(path, descriptor)

    def make_room(self, num_bytes: int) -> None:
        """Make room for this number of bytes, by evicting unused copies if necessary.

        Raises OSError if that is not enough.
        """
        self._open()
        if num_bytes > self._free_bytes():
            self.evict()
            self._open()
        free = self._free_bytes()
        if num_bytes > free:
            raise OSError(f"{self.folder} has {free / 1e6:,.0f} MB free, but {num_bytes / 1e6:,.0f} MB are needed")

    def make(self, name: str, fill: Callable[[Path], None]) -> Copy:
        """Write a new copy by `fill(folder)`, and lock and return it as `name`.

        If another job was faster, its copy is returned. Raises OSError, and exceptions of `fill`.
        """
        self._open()
        path, new = self.folder / name, Path(tempfile.mkdtemp(prefix=f"{name}.", suffix=".new", dir=self.folder))
        try:
            descriptor = _lock(new, fcntl.LOCK_SH)
        except OSError:
            new.rmdir()
            raise
        if descriptor is None:
            raise OSError(f"{new} was removed by another job")
        try:
            fill(new)
            os.rename(new, path)
        except BaseException as error:
            os.close(descriptor)
            shutil.rmtree(new, ignore_errors=True)
            if isinstance(error, OSError) and (made := self.acquire(name)) is not None:
                return made
            raise
        return Copy(path, descriptor)

    def evict(self) -> None:
        """Remove every copy that no process has locked, complete or not, and the folder if it is empty then."""
        for path in self.folder.glob("*"):
            descriptor = _lock(path, fcntl.LOCK_EX)
            if descriptor is not None:
                removed = path.with_name(f"{path.name}.{os.getpid()}.old")
                os.rename(path, removed)  # atomic: no process may find a part of it
                shutil.rmtree(removed, ignore_errors=True)
                os.close(descriptor)
        if self.folder.exists() and not any(self.folder.iterdir()):
            self.folder.rmdir()

    def _free_bytes(self) -> int:
        return shutil.disk_usage(self.folder).free

    def _open(self) -> None:
        """Make the folder. Raises OSError if other users can write there, since we import code from it."""
        self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        found = os.lstat(self.folder)
        if found.st_uid != os.geteuid() or found.st_mode & 0o077 or not self.folder.is_dir():
            raise OSError(f"{self.folder} belongs to another user, or others may write there")


def _lock(path: Path, kind: int) -> int | None:
    """A descriptor of the folder `path` with this kind of lock; None if it does not exist, or others hold a lock."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    except (FileNotFoundError, NotADirectoryError):
        return None
    locked = False
    try:
        fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
        locked = os.path.samestat(os.fstat(descriptor), os.stat(path))  # it may have been removed between the two
    except (BlockingIOError, FileNotFoundError):
        return None
    except OSError as error:
        if error.errno not in NO_LOCKS:
            raise
        raise OSError(
            f"the file system of {path.parent} has no locks, which copies need: set run.stage_dir to a local disk"
        ) from None
    finally:
        if not locked:
            os.close(descriptor)
    return descriptor if locked else None
