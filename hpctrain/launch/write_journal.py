"""`WriteJournal`: the paths that the ranks of a run have changed, each with a copy of what was there before.

Ranks make the entries. A rehearsal or a study undoes the changes by them, so it removes no file of another process. A
sweep compares the journals of its runs.
"""

from __future__ import annotations

import errno
import json
import os
import shutil
import sys
from dataclasses import dataclass
from functools import cache
from hashlib import blake2b
from pathlib import Path

from hpctrain.base.whole_file import read_json_object

_OPTION = "hpctrain_journal"  # hpctrain/__init__.py looks for it too
_SET_UP = ".set-up.json"
_BLOCK_BYTES = 2**20


@dataclass(frozen=True)
class FileCopy:
    """`original` is a copy of the file or link at `path`. `inode`: see `shared_inode`."""

    path: Path
    original: Path
    inode: int

    def put_back(self) -> None:
        """Raises OSError. It writes through no link that has come since, which would change another file."""
        if Path(os.path.realpath(self.path.parent)) != self.path.parent:
            raise OSError(errno.ELOOP, "its folder has become a link")
        self.path.parent.mkdir(parents=True, exist_ok=True)
        if self.path.is_symlink() or self.original.is_symlink() or shared_inode(self.path) not in (0, self.inode):
            self.path.unlink(missing_ok=True)
        shutil.copyfile(self.original, self.path, follow_symlinks=False)
        shutil.copystat(self.original, self.path, follow_symlinks=False)


@dataclass(frozen=True)
class JournalEntry:
    """A path that a rank was about to write, remove or create. It has a `copy` if it was a file or a link.

    Attributes:
        appends: whether the rank opened the file to append to it.
        time: of the entry, in nanoseconds by the clock of the file system.
    """

    path: Path
    copy: FileCopy | None
    was_folder: bool = False
    appends: bool = False
    time: int = 0


class WriteJournal:
    """Each entry is a folder, which appears complete or not at all."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def add(self, path: Path, *, appends: bool = False) -> None:
        """Call it before the path is changed. Any rank: the first entry stays, and its copy precedes every change."""
        entry = self._entry(path)
        if entry.exists():
            return
        # Not by tempfile, which holds its lock while it writes a file to try a folder.
        draft = self._folder / f".{os.urandom(12).hex()}"
        draft.mkdir(parents=True)
        try:
            (draft / "path").write_bytes(os.fsencode(path))
            if path.is_symlink() or path.is_file():
                shutil.copy2(path, draft / "original", follow_symlinks=False)
                (draft / "inode").write_bytes(b"%d" % shared_inode(path))
            elif path.is_dir():
                (draft / "folder").touch()
            if appends:
                (draft / "appends").touch()
            draft.rename(entry)
        except OSError:
            shutil.rmtree(draft, ignore_errors=True)
            if not entry.exists():  # the change must not happen without a copy
                raise

    def has_changed(self, path: Path) -> bool:
        """Whether the ranks have written this file or folder, or a file in it."""
        path = Path(os.path.realpath(path))
        return self._entry(path).exists() or any(self._entry(file).exists() for file in path.rglob("*"))

    def _entry(self, path: Path) -> Path:
        return self._folder / blake2b(os.fsencode(path), digest_size=12).hexdigest()

    def entries(self) -> list[JournalEntry]:
        """Sorted by their paths, so a folder comes before its files."""
        entries = []
        for folder in self._folder.glob("[!.]*"):
            original = folder / "original"
            path = Path(os.fsdecode((folder / "path").read_bytes()))
            copy = FileCopy(path, original, int((folder / "inode").read_bytes())) if os.path.lexists(original) else None
            was_folder, appends = (folder / "folder").exists(), (folder / "appends").exists()
            entries.append(JournalEntry(path, copy, was_folder, appends, (folder / "path").stat().st_mtime_ns))
        return sorted(entries, key=lambda entry: entry.path)

    def end_set_up(self) -> None:
        """Note the files that the ranks have written before their first step, such as downloads. Only rank 0."""
        file = self._folder / _SET_UP
        if not file.exists():
            stamps = {str(entry.path): file_stamp(entry.path) for entry in self.entries()}
            self._folder.mkdir(parents=True, exist_ok=True)
            file.write_text(json.dumps(stamps), encoding="utf-8")

    def read_set_up(self) -> dict[str, str] | None:
        """The `file_stamp` that each of these files had then; None if the ranks have made no step."""
        return read_json_object(self._folder / _SET_UP)


def journal_options(folder: Path | None) -> list[str]:
    """The options of Python with which a rank keeps a journal in this folder, from its import of hpctrain on."""
    return ["-X", f"{_OPTION}={folder}"] if folder else []


@cache
def journal_of_process() -> Path | None:
    """The folder that these options have named. The first call comes before the script can change its directory."""
    folder = sys._xoptions.get(_OPTION)
    return Path(str(folder)).resolve() if folder else None


def end_set_up() -> None:
    """`WriteJournal.end_set_up` if this process has a journal."""
    if folder := journal_of_process():
        WriteJournal(folder).end_set_up()


def starts_with(path: Path, original: Path) -> bool:
    """Whether a file is its copy, perhaps with more at its end. By content: times miss writes such as `cp -p`."""
    try:
        if path.is_symlink() or original.is_symlink():
            return os.readlink(path) == os.readlink(original)
        with path.open("rb") as file, original.open("rb") as copy:
            return all(file.read(len(block)) == block for block in iter(lambda: copy.read(_BLOCK_BYTES), b""))
    except OSError:
        return False


def shared_inode(path: Path) -> int:
    """The inode of a file that has further hard links; else 0."""
    if not path.is_file() or path.lstat().st_nlink < 2:
        return 0
    return path.lstat().st_ino


def file_stamp(path: Path) -> str:
    """A text that changes when the file does; empty if there is none. Unlike a time, it needs no common clock."""
    try:
        status = path.lstat()
    except OSError:
        return ""
    return f"{status.st_size} {status.st_mtime_ns}"
