"""Atomic file writes: a file is complete or unchanged, whatever happens while it is written; and why one failed."""

from __future__ import annotations

import contextlib
import errno
import json
import math
import os
import resource
import shutil
import socket
import stat
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, BinaryIO

from hpctrain.errors import HpctrainError

_SLACK_BYTES = 2**20  # for the headers of files, and their last blocks


@contextlib.contextmanager
def whole_file(path: Path) -> Iterator[BinaryIO]:
    """A file to fill, which is renamed to `path` when the block ends and its content is on the disk.

    If the block raises, or the file cannot be written (OSError: full disk, read-only directory), an earlier file
    remains unchanged. The `strerror` of such an error is that of `why_not_written`.
    """
    number = int.from_bytes(os.urandom(4))  # writers on two nodes may have the same process id
    partial = path.with_name(f".{path.name}.{number}.partial")
    try:
        with partial.open("wb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        os.replace(partial, path)
    except OSError as error:
        if error.strerror:
            error.strerror = why_not_written(error, path)  # now, while the partial file takes its inode
        raise
    finally:
        with contextlib.suppress(OSError):
            partial.unlink(missing_ok=True)


def write_whole(path: Path, content: bytes) -> None:
    """Write `content` to `path` as `whole_file` does. Raises HpctrainError if the file cannot be written."""
    try:
        with whole_file(path) as file:
            file.write(content)
    except OSError as error:
        raise HpctrainError(f"{path} cannot be written: {error.strerror}") from error


def link_or_copy(source: Path | str, target: Path | str) -> None:
    """A second name for a file that never changes. Raises OSError."""
    try:
        os.link(source, target)
    except OSError:  # not every file system has hard links
        shutil.copyfile(source, target)


def why_not_written(error: OSError, path: Path) -> str:
    """The system's words for an error while `path` was written, and what is behind them and what to do, if known.

    Call it before anything is cleaned up.
    """
    words = error.strerror or str(error)
    if error.errno is None or words != os.strerror(error.errno):  # explained already
        return words
    with contextlib.suppress(OSError):
        if cause := _cause(error.errno, _existing_folder(path)):
            return f"{words}: {cause}"
    return words


def room_for(path: Path, num_bytes: int, why: str) -> str:
    """The end of a message on `num_bytes` that could not be written to `path`, `why_not_written`, after cleaning up.

    It compares them with the free space only if the file system was full.
    """
    needs = f"it needs {num_bytes:,} bytes"
    if why != os.strerror(errno.ENOSPC):
        return needs
    try:
        system = os.statvfs(_existing_folder(path))
    except OSError:
        return needs
    free = system.f_bavail * system.f_frsize
    if free < num_bytes + _SLACK_BYTES:
        more = " and some for its headers" if free >= num_bytes else ""
        return f"{needs}{more}, but only {free:,} are free"
    return (
        f"{needs}, and {free:,} are free now: other programs filled the file system meanwhile, or one of its servers "
        "is full (lfs df)"
    )


def _cause(number: int, folder: Path) -> str:
    host = socket.gethostname()
    match number:
        case errno.EFBIG if (limit := resource.getrlimit(resource.RLIMIT_FSIZE)[0]) != resource.RLIM_INFINITY:
            return f"this process may write files of at most {limit:,} bytes: raise that limit (ulimit -f)"
        case errno.EFBIG:
            return f"the file system of {folder} does not support files of this size: use another one"
        case errno.EDQUOT:
            return (
                f"your quota of bytes or of files in {folder} is used up, however much space is free: delete files "
                "(see quota -s, lfs quota or mmlsquota)"
            )
        case errno.ENOSPC if (system := os.statvfs(folder)).f_files and not system.f_favail:
            return f"the file system of {folder} has used all its {system.f_files:,} inodes (df -i): delete files"
        case errno.EACCES | errno.EPERM:
            status = folder.stat()
            return (
                f"user {os.geteuid()} may not write there ({folder} is {stat.filemode(status.st_mode)}, of user "
                f"{status.st_uid} and group {status.st_gid})"
            )
        case errno.EROFS:
            return f"{folder} is mounted read-only on {host}: use a folder that this node may write to"
        case errno.EIO | errno.ESTALE:
            return f"the disk or the file server of {folder} has failed on {host}: tell its administrators"
        case errno.EMFILE:
            limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
            return f"this process may have {limit:,} of them: raise that limit (ulimit -n)"
    return ""


def _existing_folder(path: Path) -> Path:
    """The nearest folder at or above `path` that this process can see."""
    path = path.absolute()
    return next((folder for folder in (path, *path.parents) if os.path.isdir(folder)), path)


def write_json(path: Path, value: Any) -> None:
    """Write `value` as JSON, as `write_whole` does; NaN and infinity become null."""
    write_whole(path, json_bytes(value))


def json_bytes(value: Any) -> bytes:
    """What `write_json` writes."""
    return f"{json.dumps(finite(value), indent=2)}\n".encode()


def read_json_object(path: Path) -> dict[str, Any] | None:
    """The content of a file that may not be there yet; None if it cannot be read as a JSON object."""
    try:
        content = json.loads(path.read_bytes())
    except (OSError, ValueError, RecursionError):
        return None
    return content if isinstance(content, dict) else None


def finite(value: Any) -> Any:
    """The value with null for each NaN and infinity, which JSON cannot represent."""
    match value:
        case float() if not math.isfinite(value):
            return None
        case Mapping():
            return {key: finite(entry) for key, entry in value.items()}
        case list() | tuple():
            return [finite(entry) for entry in value]
        case _:
            return value
