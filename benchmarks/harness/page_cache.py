"""Gives every contender the same start: its files are in the page cache, and none is still being written."""

from __future__ import annotations

import os
from pathlib import Path


def read_into_page_cache(folder: Path) -> None:
    """Read all files below the folder. hpctrain drops what it saves from the cache, and torch does not."""
    buffer = bytearray(2**20)
    for path in sorted(folder.rglob("*")):
        if path.is_file():
            with path.open("rb", buffering=0) as file:
                os.fsync(file.fileno())
                while file.readinto(buffer):
                    pass
