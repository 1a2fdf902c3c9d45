"""`FileGuard`: undoes what the short runs of a study do to the user's files, such as to the weights of a training."""

from __future__ import annotations

import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from pathlib import Path

from hpctrain.base.fresh_files import afresh
from hpctrain.launch.write_journal import WriteJournal
from hpctrain.rehearsal.file_inventory import FileInventory
from hpctrain.rehearsal.written_files import JournaledFiles

_MOST_SECONDS_TO_WATCH = 30.0  # for another writer; a run of a study may take hours


class FileGuard:
    """It works as in a rehearsal, and leaves the directory of the study alone."""

    def __init__(self, words: Sequence[str], out: Path) -> None:
        """`words`: the arguments of the program, which may name further files. Raises OSError."""
        self._folder = out / Path(tempfile.mkdtemp(prefix=".files-", dir=out)).name
        self._inventory = FileInventory(words, self._folder.resolve(), skipped=out.resolve())
        self._inventory.take()
        self._numbers = count(1)
        self._not_restored: list[str] = []

    @contextmanager
    def undoing_files(self) -> Iterator[Path]:
        """Context of one run. It gives the folder of the journal for its ranks."""
        began, folder = time.time(), self._folder / f"journal-{next(self._numbers)}"
        # This line stays if the undoing is interrupted, and keeps the copies from being removed.
        unfinished = f"  some of those that a run has changed: their copies are in {folder}"
        self._not_restored.append(unfinished)
        try:
            yield folder
        finally:
            journal = WriteJournal(afresh(folder))
            written = JournaledFiles(journal, began, journal.read_set_up())
            problems = written.undo_with(self._inventory)
            if not problems:
                shutil.rmtree(folder, ignore_errors=True)
            self._not_restored += problems
            self._not_restored.remove(unfinished)

    def close(self, say: Callable[[str], None]) -> None:
        """After the last run. It names the files that are not as before, and keeps their copies."""
        self._inventory.undo_repeated_changes(_MOST_SECONDS_TO_WATCH)
        _, *lines = self._inventory.check()
        if self._not_restored:
            lines += ["These files could not be put back:", *self._not_restored]
        elif not self._inventory.holds_files:
            shutil.rmtree(self._folder, ignore_errors=True)
        if lines:
            say("\n".join(lines))
