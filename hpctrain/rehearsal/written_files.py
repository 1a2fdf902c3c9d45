"""Finds the files that the program has written in a run, reads them, and undoes the changes."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from hpctrain.launch.rehearsal_orders import RehearsalOrders
from hpctrain.launch.saved_files import folders_in, looks_like_save
from hpctrain.launch.write_journal import WriteJournal, file_stamp
from hpctrain.rehearsal.file_content import FileContent, read_content
from hpctrain.rehearsal.file_inventory import FileInventory
from hpctrain.rehearsal.file_search import search_files
from hpctrain.rehearsal.recording import Recording
from hpctrain.run_dir.run_dir import RunDir

_SECONDS_TO_READ = 20


class JournaledFiles:
    """Outputs are the files that have changed after the first step. Those of the set-up, such as downloads, are not."""

    def __init__(self, journal: WriteJournal, began: float, set_up: Mapping[str, str] | None) -> None:
        """After the last launch of a run. `began`: the time before its first. `set_up`: see `read_set_up`."""
        self._began = began
        self._entries = journal.entries()
        self._set_up = set_up or {}
        self._has_trained = set_up is not None

    def _is_output(self, path: Path) -> bool:
        is_file = os.path.islink(path) or os.path.isfile(path)
        return self._has_trained and is_file and self._set_up.get(str(path)) != file_stamp(path)

    def replaced_saves(self) -> list[Path]:
        """The files like checkpoints that were there before, and that the program has overwritten or removed."""
        return [entry.path for entry in self._entries if entry.copy and looks_like_save(entry.path.name)]

    def _is_left_of_save(self, new_folder: Path, outputs: set[Path]) -> bool:
        """Whether the training has saved into it, and files remain. An older one among them would be the user's."""
        if not self._has_trained or str(new_folder) in self._set_up:
            return False
        files = [*new_folder.rglob("*")]
        if not files or any(path.lstat().st_mtime < self._began for path in files):
            return False
        # Otherwise it is a download, such as data/val.
        has_outputs = any(new_folder in path.parents for path in outputs)
        is_numbered = new_folder.name[-1].isdigit()
        return has_outputs or is_numbered or any(looks_like_save(path.name) for path in (new_folder, *files))

    def saves(self) -> list[Path]:
        """The outputs that are named like checkpoints. Call it before `undo`."""
        return [
            entry.path for entry in self._entries if looks_like_save(entry.path.name) and self._is_output(entry.path)
        ]

    def undo(self, move_aside: Callable[[Path, Path], None]) -> list[str]:
        """Remove new outputs, and put back what was there. Returns a line for each file that could not be put back.

        Only paths in the journal are touched. A new folder with an output loses the files of the set-up too, since a
        logger's folder would be damaged without a part of its files. If compiled code has written into a folder of the
        training, a later start would take that for a checkpoint: `move_aside` gets it, and the old folder above it.
        """
        new = [entry.path for entry in self._entries if entry.copy is None and not entry.was_folder]
        new = [path for path in new if path.parent.resolve() == path.parent]  # a later link may lead to other files
        outputs = {path for path in new if self._is_output(path)}
        output_folders = {path.parent for path in outputs}.intersection(new)
        for path in reversed(new):
            with suppress(OSError):  # as for a folder that is not empty
                if path.is_dir() and not path.is_symlink():
                    if self._is_left_of_save(path, outputs):
                        move_aside(path, next(parent for parent in path.parents if parent not in new))
                    else:
                        path.rmdir()
                elif path in outputs or not output_folders.isdisjoint(path.parents):
                    path.unlink()
        problems = []
        for copy in (entry.copy for entry in self._entries if entry.copy):
            # Such a copy is not the original: a writer that the ranks did not see came first. See `FileInventory`.
            is_late = self._began < copy.original.lstat().st_mtime <= time.time()
            try:
                if not is_late and file_stamp(copy.original) != file_stamp(copy.path):
                    copy.put_back()
            except OSError as error:
                problems.append(f"  {copy.path} ({error.strerror}): its copy is {copy.original}")
        return problems

    def undo_with(self, inventory: FileInventory) -> list[str]:
        """`undo`, and then what the inventory does after each run."""
        saves = self.saves()
        problems = self.undo(inventory.move_aside)
        inventory.move_rest_of(saves, self._began)
        inventory.after_run(time.time() - self._began)
        return problems


class ProgramFiles(JournaledFiles):
    """Those of a run of a rehearsal, which also reads them."""

    def __init__(self, orders: RehearsalOrders, began: float) -> None:
        recording = Recording.read(orders.recording)
        super().__init__(WriteJournal(orders.journal), began, recording.set_up_files if recording.steps else None)
        self._folder = Path(orders.folder)
        self._is_adopted = any(facts.trainer for facts in recording.facts.values())

    def read(self, arguments: Sequence[str]) -> dict[str, FileContent]:
        """The files by their names for the user. `arguments`, those of the program, may name output folders."""
        run_dir = self._folder / "run"
        paths = {}
        if not self._is_adopted:  # which does not know that directory
            paths = {f"run.dir/{path.relative_to(run_dir)}": path for path in _of_script(run_dir)}
        for path in [*(entry.path for entry in self._entries), *self._search(arguments)]:
            paths[str(path).removeprefix(f"{Path.cwd()}/")] = path
        deadline = time.monotonic() + _SECONDS_TO_READ
        contents = {}
        for name, path in paths.items():
            if not os.path.isfile(path):
                continue
            if not (self._is_output(path) or looks_like_save(path.name)):
                contents[name] = FileContent(is_of_set_up=True)
            elif time.monotonic() < deadline:
                contents[name] = read_content(path)
            else:
                contents[name] = FileContent()
        return contents

    def _search(self, arguments: Sequence[str]) -> Iterator[Path]:
        """Files that have changed meanwhile. The journal lacks those of libraries in C, and of other programs."""
        for path in search_files([*folders_in(arguments), Path.cwd()])[0]:
            with suppress(OSError):
                if path.lstat().st_mtime >= self._began:
                    yield path


def _of_script(run_dir: Path) -> Iterator[Path]:
    """The files below a run directory that are not those of hpctrain."""
    directory = RunDir(run_dir)
    own = {*directory.entries(), *directory.privacy}
    further = {run.path for run in directory.further_runs()}
    for path in sorted(run_dir.glob("[!.]*")):
        if path in further:
            yield from _of_script(path)
        elif path not in own:
            yield from (path, *sorted(path.rglob("*")))
