"""`KeptFiles`: files of a script that its resume needs, kept below the run directory in case the script loses them."""

from __future__ import annotations

import hashlib
import os
import shutil
from collections.abc import Collection
from contextlib import suppress
from io import BufferedReader
from pathlib import Path

from hpctrain.base.whole_file import whole_file
from hpctrain.security.cipher import SecretKey


class KeptFiles:
    """Hard links, or else copies, which are encrypted if there is a `key`. One rank. Methods raise OSError."""

    def __init__(self, folder: Path, key: SecretKey | None) -> None:
        self._folder = folder
        self._key = key

    def keep(self, file: Path, *, may_copy: bool) -> str:
        """Return the name under which the present content is kept; empty if that would need a copy."""
        name = _name_of(file)
        kept = self._folder / name
        if kept.exists() or self._link(file, kept):
            return name
        if not may_copy:
            return ""
        with file.open("rb") as source, whole_file(kept) as target:
            if self._key:
                writer = self._key.writer(target.write, _context(name))
                shutil.copyfileobj(source, writer)
                writer.finish()
            else:
                shutil.copyfileobj(source, target)
        return name

    def names(self) -> list[str]:
        """Return those of all files, also of copies that a killed start has left unfinished."""
        return [path.name for path in self._folder.glob("*")]

    def remove(self, names: Collection[str]) -> None:
        """The script's own files stay."""
        for name in names:
            (self._folder / name).unlink(missing_ok=True)

    def has_content(self, file: Path, name: str) -> bool:
        """Return whether `file` is what was kept. A copy of its folder may have given it another time."""
        if _name_of(file) == name:
            return True
        with file.open("rb") as present, self._open(name) as kept:
            return hashlib.file_digest(present, "sha256").digest() == hashlib.file_digest(kept, "sha256").digest()

    def restore(self, name: str, file: Path) -> None:
        """Create or replace `file`. If that fails, an earlier file stays."""
        file.parent.mkdir(parents=True, exist_ok=True)
        # Not the name that `whole_file` fills: it would empty the kept file through a link that a kill has left.
        link = file.with_name(f".{file.name}.{os.getpid()}.link")
        if self._link(self._folder / name, link):
            link.replace(file)
        else:
            with self._open(name) as source, whole_file(file) as target:
                shutil.copyfileobj(source, target)

    def _link(self, source: Path, target: Path) -> bool:
        if not self._key:
            with suppress(OSError):  # they may be on two file systems
                os.link(source, target)
                return True
        return False

    def _open(self, name: str) -> BufferedReader:
        path = self._folder / name
        return self._key.reader(path.open("rb"), _context(name), path) if self._key else path.open("rb")


def _name_of(file: Path) -> str:
    status = file.stat()
    return f"{status.st_mtime_ns}-{status.st_size}-{file.name}"


def _context(name: str) -> tuple[str, str]:
    return "script file", name
