"""Staged files: the paths of the copies from which a rank reads."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from hpctrain.base.notes import as_note
from hpctrain.job.settings import Data

if TYPE_CHECKING:
    from hpctrain.services.stage.node_cache import Copy, NodeCache


@dataclass(frozen=True)
class StagedCopy:
    """A copy, and the absolute paths of the files and folders that were copied."""

    copy: Copy
    roots: Sequence[Path]

    def find(self, path: str) -> str | None:
        """The path in the copy for an absolute path; None if it was not copied."""
        if not any(Path(path).is_relative_to(root) for root in self.roots):
            return None
        found = f"{self.copy.path}{path}"
        return found if os.path.exists(found) else None


@dataclass(frozen=True)
class StagedCopies:
    """The staged copies on the node of this rank.

    Attributes:
        copies: one for each kind of files that was copied.
        notes: messages for the user, once for the job.
        cache: from which to evict unused copies at the end; None: keep them.
    """

    copies: Sequence[StagedCopy] = ()
    notes: tuple[str, ...] = ()
    cache: NodeCache | None = None

    def local(self, path: str) -> str:
        """The path from which to read the file or folder `path`: that of a copy, if there is one; else unchanged."""
        found = (each.find(os.path.abspath(path)) for each in self.copies if path)
        return next((place for place in found if place is not None), path)

    def original(self, text: str) -> str:
        """`text` with paths of copies replaced by the original paths. A note keeps its id and level."""
        note = as_note(text)
        for each in self.copies:
            text = text.replace(f"{each.copy.path}/", "/")
        return note.with_text(text)

    def data(self, data: Data) -> Data:
        """The settings with the paths of copies, if there are any."""
        return data.model_copy(update={"path": self.local(data.path), "test_path": self.local(data.test_path)})

    def release(self) -> None:
        """Release the copies. The last process of the node to do so removes them, unless they are kept."""
        for each in self.copies:
            each.copy.release()
        with suppress(OSError):  # the next job removes the rest
            if self.cache is not None:
                self.cache.evict()
