"""Who can read files apart from their owner, by their modes and POSIX ACLs."""

from __future__ import annotations

import os
import stat
import struct
from collections.abc import Iterable, Iterator
from contextlib import suppress
from glob import iglob
from pathlib import Path
from typing import TypeAlias

Readers: TypeAlias = frozenset[int] | None
"""The numbers of the groups that can read; None if all users can."""

ACL = "system.posix_acl_access"
ACL_VERSION, ACL_OWNER, ACL_GROUP, ACL_NAMED_GROUP, ACL_OTHERS = 2, 0x01, 0x04, 0x08, 0x20  # of linux/posix_acl.h


def common_readers(each: Iterable[Readers]) -> Readers:
    """Those who are among all of these readers. It stops at the first that leaves nobody."""
    common: Readers = None
    for readers in each:
        if readers is not None:
            common = readers if common is None else common & readers
            if not common:
                break
    return common


def own_readers(path: Path) -> Readers:
    """Those who can read this file or pass this folder, once they have reached it. A missing path limits nobody."""
    try:
        status = path.stat()
    except (OSError, ValueError):
        return None
    needed = 0o1 if stat.S_ISDIR(status.st_mode) else 0o4
    if not status.st_mode >> 3 & needed:  # even if others have the right: a new file could not exclude that group
        return frozenset()
    if status.st_mode & needed:
        return None
    try:
        entries = struct.iter_unpack("<HHI", os.getxattr(path, ACL)[4:])
    except (OSError, AttributeError):  # it has no ACL
        return frozenset([status.st_gid])
    # With an ACL, the group's bits of the mode are only a mask: they also show what one named user may do.
    return frozenset(
        status.st_gid if tag == ACL_GROUP else gid
        for tag, rights, gid in entries
        if tag in (ACL_GROUP, ACL_NAMED_GROUP) and rights & needed
    )


def readers_above(path: Path) -> Readers:
    """Those who can reach this path."""
    return common_readers(map(own_readers, path.resolve().parents))


def readers_of(names: Iterable[str | Path]) -> Readers:
    """Those who can read all of these files, folders and patterns. Often only a folder above them keeps others out."""
    return common_readers(map(own_readers, _deciding_paths(match for name in names for match in _matches(name))))


def _matches(name: str | Path) -> Iterable[Path]:
    if os.path.exists(name):
        return [Path(name)]
    return map(Path, iglob(os.fspath(name), recursive=True))


def _deciding_paths(named: Iterable[Path]) -> Iterator[Path]:
    """The real places of these paths, the folders above them, and all below them. Hidden files are no data."""
    waiting, visited, above = [*named], set[Path](), set[Path]()
    while waiting:
        real = Path(os.path.realpath(waiting.pop()))
        if real in visited:
            continue
        visited.add(real)
        yield from set(real.parents) - above
        above.update(real.parents)
        yield real
        with suppress(OSError), os.scandir(real) as entries:  # a file has no entries
            for entry in entries:
                if entry.name.startswith("."):
                    continue
                if entry.is_symlink() or entry.is_dir():
                    waiting.append(Path(entry.path))
                else:
                    yield Path(entry.path)
