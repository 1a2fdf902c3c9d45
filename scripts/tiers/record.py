"""Which parts have passed for which content of the work tree."""

from __future__ import annotations

import hashlib
import os
import subprocess
from pathlib import Path


class Record:
    """An empty file build/passed/TREE/PART for each, so that parts may run at the same time."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self.tree = tree_of(root)
        self._folder = root / "build" / "passed" / self.tree

    def has_passed(self, part: str) -> bool:
        return (self._folder / part).exists()

    def forget(self, part: str) -> None:
        (self._folder / part).unlink(missing_ok=True)

    def add(self, part: str) -> bool:
        """Record a part, unless files have changed since the start: it may have tested either content."""
        if tree_of(self._root) != self.tree:
            return False
        self._folder.mkdir(parents=True, exist_ok=True)
        (self._folder / part).touch()
        return True


def tree_of(root: Path) -> str:
    """A checksum of the files that git does not ignore, whether they are committed or not."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    listing = subprocess.run(command, cwd=root, stdout=subprocess.PIPE, check=True).stdout
    digest = hashlib.sha256()
    for name in sorted(set(listing.split(b"\0"))):
        path = root / os.fsdecode(name)
        if path.is_symlink():
            content = bytes(path.readlink())
        elif path.is_file():
            content = path.read_bytes()
        else:
            continue  # git lists a deleted file until that is staged
        digest.update(name + b"\0" + hashlib.sha256(content).digest())
    return digest.hexdigest()[:16]
