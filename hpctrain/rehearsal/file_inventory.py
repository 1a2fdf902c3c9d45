"""`FileInventory`: copies of the user's files from before a rehearsal, for the writes that the ranks do not see.

Such a change does not tell who has made it, and to undo that of an editor or a running job would be harm too. So a file
is replaced only if it changes in every run and rests in a pause, and even then both versions are kept.
"""

from __future__ import annotations

import os
import shutil
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from math import inf
from pathlib import Path

from hpctrain.base.formatting import count, duration, listed, size
from hpctrain.base.printable import say
from hpctrain.launch.newest_placeholder import patterns_in
from hpctrain.launch.saved_files import folders_in, looks_like_save
from hpctrain.launch.write_journal import FileCopy, file_stamp, shared_inode, starts_with
from hpctrain.rehearsal.compare_files import some_names
from hpctrain.rehearsal.file_search import search_files

_MOST_BYTES = 10**9
_SECONDS_TO_COPY = 5
_MOST_NAMES_IN_PLACE = 5


class FileInventory:
    """Covers the working directory, the folder of a script, and the paths among the `words` of the program.

    Attributes:
        holds_files: whether the folder of the rehearsal has a version of a file that exists nowhere else.
    """

    def __init__(self, words: Sequence[str], folder: Path, skipped: Path | None = None) -> None:
        """`folder` gets the copies. `skipped`: a folder whose files are not the user's."""
        self._skipped = [skipped] if skipped else []
        # Not the folder above each path, which may be all of /tmp.
        values = [os.path.expanduser(word.rpartition("=")[2]) for word in words]
        self._roots = [Path.cwd(), *(Path(value) for value in values if value.strip("/") and os.path.exists(value))]
        self._roots += folders_in([*patterns_in(words), *(word for word in words if word.endswith(".py"))])
        self._folder = folder
        self._began = time.time()
        self._stamps: dict[Path, str] = {}  # of all files; of those with a copy, as the last run has left them
        self._copies: dict[Path, FileCopy] = {}
        self._num_changes: Counter[Path] = Counter()
        self._run_seconds: list[float] = []
        self._put_back: dict[Path, str] = {}  # with what had happened
        self._moved: list[Path] = []  # the hidden folder of each
        self.holds_files = False

    def take(self) -> list[str]:
        """Copy what fits. Returns the paragraphs that say what is protected, and what is not."""
        files, unfinished = search_files(self._roots, self._skipped)
        budget_bytes = min(_MOST_BYTES, shutil.disk_usage(self._folder).free // 4)
        deadline = time.monotonic() + _SECONDS_TO_COPY
        num_bytes = 0
        not_copied: dict[Path, list[str]] = {}
        for path, place in files.items():
            self._stamps[path] = file_stamp(path)
            with suppress(OSError):
                file_bytes = path.lstat().st_size
                if num_bytes + file_bytes <= budget_bytes and time.monotonic() < deadline:
                    self._copies[path] = FileCopy(path, self._copy(path, "originals"), shared_inode(path))
                    num_bytes += file_bytes
            if path not in self._copies:
                not_copied.setdefault(place, []).append(_shown(path))
        unfinished |= {place for place, names in not_copied.items() if len(names) > _MOST_NAMES_IN_PLACE}
        names = [name for place, names in not_copied.items() if place not in unfinished for name in names]
        names += [f"some files in {_shown(place)}/" for place in sorted(unfinished)]
        paragraphs = [
            "What Python creates, overwrites or removes outside caches is undone after each run. Against other writes "
            f'(libraries in C, mode "r+", commands), {self._folder / "originals"} has copies of '
            f"{count(len(self._copies), 'file')} ({size(num_bytes)}), which stay if this command is killed. Only the "
            "working directory, the script's folder and the paths in the arguments are covered, without hidden files, "
            "caches, Python environments and hpctrain's own files of runs."
        ]
        if names:
            paragraphs.append(f"Not protected from those writes (too large, too many or unreadable): {listed(names)}.")
        return paragraphs

    def _copy(self, path: Path, subfolder: str) -> Path:
        """Only this user can enter the folder of the rehearsal."""
        copy = self._folder / subfolder / path.relative_to("/")
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(path, copy, follow_symlinks=False)
        return copy

    def move_aside(self, new_folder: Path, old_folder: Path) -> None:
        """Hide it in a folder above, which needs no room. Another process may have put files there. Raises OSError."""
        hidden = old_folder / f".moved-by-{self._folder.name}"
        place = hidden / str(len(self._moved)) / new_folder.name
        place.parent.mkdir(parents=True)
        new_folder.rename(place)
        self._moved.append(hidden)

    def move_rest_of(self, saves: Sequence[Path], began: float) -> None:
        """Move aside what compiled code has added to saves that are undone, such as last.h5 beside last.json."""
        for folder in {save.parent for save in saves}:
            stems = {_first_word(save) for save in saves if save.parent == folder}  # other files may be another job's
            with suppress(OSError):
                for path in sorted(folder.iterdir()):
                    is_new = path not in self._stamps and path not in saves and path.lstat().st_mtime >= began
                    if is_new and _first_word(path) in stems and path.is_file() and looks_like_save(path.name):
                        self.move_aside(path, folder)

    def after_run(self, seconds: float) -> None:
        """Count the changes that the journal has not undone. A removed file comes back at once: that replaces none."""
        self._run_seconds.append(seconds)
        for path, copy in self._copies.items():
            if not os.path.lexists(path):
                with suppress(OSError):
                    copy.put_back()
                    self._put_back[path] = "it was removed"
            elif file_stamp(path) != self._stamps[path]:
                self._num_changes[path] += 1
            self._stamps[path] = file_stamp(path)

    def undo_repeated_changes(self, most_seconds: float = inf) -> None:
        """After the last run. The pause is as long as a run, so a process that writes in each run shows itself."""
        paths = [path for path, number in self._num_changes.items() if number == len(self._run_seconds) > 1]
        # Text that is appended costs nothing, and a log may be open in a process that writes seldom.
        paths = [path for path in paths if not starts_with(path, self._copies[path].original)]
        if paths:
            seconds = min(*self._run_seconds, most_seconds)
            say(f"\nWaiting {duration(seconds)}, to see whether another process writes {count(len(paths), 'file')}.")
            time.sleep(seconds)
        for path in paths:
            is_open_database = any(os.path.exists(f"{path}-{ending}") for ending in ("journal", "wal"))
            if file_stamp(path) == self._stamps[path] and not is_open_database:
                with suppress(OSError):  # `check` names the file
                    replaced = self._copy(path, "replaced")
                    self.holds_files = True
                    self._copies[path].put_back()
                    self._put_back[path] = f"it changed in every run; the last version is {replaced}"

    def check(self) -> list[str]:
        """Compare the files with their copies, and remove the copies that are not needed. Returns lines to print."""
        put_back, changed = {}, {}
        for path, stamp in self._stamps.items():
            original = self._copies[path].original if path in self._copies else None
            if original is None:
                if file_stamp(path) != stamp:
                    changed[path] = "it has no copy"
            elif not starts_with(path, original):
                changed[path] = f"the original is {original}"
                self.holds_files = True
            else:
                if path.lstat().st_size != original.lstat().st_size:
                    changed[path] = "something was appended"
                elif path in self._put_back:
                    put_back[path] = self._put_back[path]
                original.unlink()
        lines = [
            f"Checked: {len(self._copies.keys() - changed):,} of {len(self._copies):,} copied files are as before."
        ]
        lines += _section("Put back:", put_back)
        if hidden := sorted({*map(_shown, self._moved)}):
            lines.append(f"New saves that Python has not written were moved to {listed(hidden)}.")
        lines += _section("Changed, perhaps by another process, and not put back:", changed)
        if new := sorted(self._new_files()):
            lines.append(f"New files that stay: {some_names(new)}")
        return lines

    def _new_files(self) -> Iterator[str]:
        for path in search_files(self._roots, self._skipped)[0].keys() - self._stamps.keys():
            with suppress(OSError):
                if path.lstat().st_mtime >= self._began:
                    yield _shown(path)


def _first_word(path: Path) -> str:
    """That of last.weights.h5 is "last"."""
    return path.name.partition(".")[0]


def _section(heading: str, remarks: Mapping[Path, str]) -> list[str]:
    lines = [f"  {_shown(path)}: {remark}" for path, remark in sorted(remarks.items())]
    return [heading, *lines] if lines else []


def _shown(path: Path) -> str:
    return str(path).removeprefix(f"{Path.cwd()}/")
