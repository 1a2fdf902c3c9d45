"""See what another node has just done to a shared file system.

A client of NFS remembers for up to a minute what each name in a folder stands for, also that it stands for nothing.
So it misses a new file, reads one that was replaced, and follows a renamed folder to its new place. Opening a folder
makes it ask the server whether the folder has changed, and if so forget these names: see "close-to-open" and
"directory entry caching" in nfs(5).
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path


def afresh(path: str | os.PathLike[str], *, is_polled: bool = False) -> Path:
    """Return `path`, once this node has forgotten what is out of date about it: `afresh(path).read_text()`.

    For a folder that includes the names in it. The size and times of a file are fresh only once it has been opened.
    It costs a call to the server for each folder on the way, so it is not for every rank at every step. A file that
    `is_polled` costs one call once its folder exists, and a replacement of that folder may be missed.
    """
    path = Path(path)
    if not (is_polled and _open_folder(path.parent)):
        for folder in (*reversed(path.parents), path):  # from the top, since any of them may be new or replaced
            _open_folder(folder)
    return path


def fresh_status(path: Path) -> os.stat_result:
    """Like `stat`, which on NFS may give an old size and time unless the file is opened. Raises OSError."""
    with suppress(PermissionError):
        os.close(os.open(path, os.O_RDONLY | os.O_NONBLOCK))
    return path.stat()


def version_of(path: Path) -> str:
    """A text that changes when any node changes the file; empty if there is none."""
    try:
        status = fresh_status(afresh(path, is_polled=True))
    except OSError:
        return ""
    return f"{status.st_ino} {status.st_mtime_ns} {status.st_size}"


def _open_folder(folder: Path) -> bool:
    try:
        os.close(os.open(folder, os.O_RDONLY | os.O_DIRECTORY))
    except (OSError, ValueError):  # the caller's own use of the path says what is wrong with it
        return False
    return True
