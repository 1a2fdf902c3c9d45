"""Tail: follow a text file that another process is writing."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

from hpctrain.base.fresh_files import afresh

BLOCK_BYTES = 1 << 20
"""Bytes read at once. A longer line is cut into several."""

_MARK_BYTES = 64


class Tail:
    """Reads the new lines of a file, which may not exist yet and may be replaced. Nothing is read twice.

    Attributes:
        begins: whether the block that `blocks` yielded last is the beginning of a file.
    """

    def __init__(self, path: Path) -> None:
        self.begins = False
        self._path = path
        self._inode: int | None = None
        self._position = 0
        self._mark = b""  # the bytes before the position: a new file may get the inode of an earlier one

    def read(self, all_of_it: bool = False) -> str:
        """The lines added since the last call; with `all_of_it` also a last one without newline."""
        return b"".join(self.blocks(all_of_it)).decode(errors="replace")

    def blocks(self, all_of_it: bool = False) -> Iterator[bytes]:
        """The same as `read`, in blocks of whole lines. A file that is new begins with an empty block."""
        try:
            with afresh(self._path, is_polled=True).open("rb") as file:
                state = os.fstat(file.fileno())
                if state.st_ino != self._inode or not self._continues(file):
                    self._inode, self._position, self._mark, self.begins = state.st_ino, 0, b"", True
                    yield b""
                self.begins = False
                while self._position < state.st_size and (block := self._next_block(file, all_of_it)):
                    yield block if block.endswith(b"\n") else block + b"\n"
        except OSError:  # not created yet, or a temporary problem of the file system
            return

    def _continues(self, file: BinaryIO) -> bool:
        file.seek(self._position - len(self._mark))
        return file.read(len(self._mark)) == self._mark

    def _next_block(self, file: BinaryIO, all_of_it: bool) -> bytes:
        file.seek(self._position)
        block = file.read(BLOCK_BYTES)
        end = block.rfind(b"\n") + 1
        if end or not (all_of_it or len(block) == BLOCK_BYTES):
            block = block[:end]
        self._position += len(block)
        self._mark = (self._mark + block[-_MARK_BYTES:])[-_MARK_BYTES:]
        return block
