"""`SaveSeries`: the matches of one pattern, which of them are complete, and which is the newest.

Libraries write from compiled code, on any rank, so only the files can tell. A save is complete if its structure shows
no flaw, and if it was seen unchanged while training went on, or has the files of a save that was.
"""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict
from itertools import pairwise, takewhile
from pathlib import Path
from typing import Any

from hpctrain.adopt.save_files import LOG, TEMPORARY, Save, family, numbers
from hpctrain.base.fresh_files import afresh
from hpctrain.launch.rehearsal_orders import rehearsal_orders
from hpctrain.launch.write_journal import WriteJournal

_MOST_RECORDED = 4
_ONE_WRITE_BYTES = 4096  # a smaller file is written at once, and its size may grow with the digits of a number
_TEXTS = (".json", ".txt", ".yaml", ".yml", ".md", ".py")  # which a script may write into a folder only once


class SaveSeries:
    """Rank 0.

    Attributes:
        folder, tail: the pattern, divided before its first part with a wildcard, or else before its last.
        complete: the last saves that are known to be complete, from the oldest.
        is_watched: whether an earlier start of the run has watched the pattern.
        seconds: between the last two saves; 0 if that is not known.
    """

    def __init__(self, pattern: str, working_directory: Path, num_ranks: int) -> None:
        self.pattern = pattern
        parts = Path(os.path.expanduser(pattern)).parts or ("*",)
        fixed = [*takewhile(lambda part: not glob.has_magic(part), parts[:-1])]
        self.folder, self.tail = Path(*fixed), os.path.join(*parts[len(fixed) :])
        self._root = working_directory / self.folder
        self._num_ranks = self._earlier_ranks = num_ranks
        self.complete: list[Save] = []
        self.is_watched = False
        self.seconds = 0.0
        self._known_until = 0  # the last change of any match that the record has accounted for
        self._constant: set[str] | None = None  # files that a save in place has left as they were

    def load(self, record: Mapping[str, Any]) -> None:
        """Take over the `record` of an earlier start."""
        self.complete = [Save(**fields) for fields in record["complete"]]
        self.seconds, self._known_until, self._earlier_ranks = record["seconds"], record["until"], record["ranks"]
        self._constant = None if record["constant"] is None else set(record["constant"])
        self.is_watched = True

    def record(self) -> dict[str, Any]:
        """Its entry in own-saves.json."""
        return {
            "pattern": self.pattern,
            "tail": self.tail,
            "ranks": self._num_ranks,
            "seconds": self.seconds,
            "until": self._known_until,
            "constant": None if self._constant is None else sorted(self._constant),
            "complete": [asdict(save) for save in self.complete],
        }

    def shown(self, save: Save) -> str:
        """Its path, as the script gets it."""
        return str(self.folder / save.name)

    def name_of(self, path: str) -> str:
        """That which a save at this absolute path would have; empty if the pattern does not match it."""
        name = Path(os.path.relpath(path, self._root))
        if "**" in self.tail:
            is_match = bool(name.parts) and name.match(Path(self.tail).name)
        else:
            is_match = len(name.parts) == len(Path(self.tail).parts) and name.match(self.tail)
        return str(name) if is_match and ".." not in name.parts and self._may_be_save(str(name)) else ""

    def may_hold(self, path: str) -> bool:
        """Whether this absolute path is a match, or lies in one."""
        return any(self.name_of(str(above)) for above in (path, *Path(path).parents))

    def _may_be_save(self, name: str) -> bool:
        last, asked = os.path.basename(name), os.path.basename(self.tail)
        return not any(kind.search(last) and not kind.search(asked) for kind in (TEMPORARY, LOG))

    def matches(self, *, only_recent: bool = False) -> list[Save]:
        """As they are now. `only_recent` bounds the work for a script that keeps thousands."""
        names = [*filter(self._may_be_save, glob.glob(self.tail, root_dir=afresh(self._root), recursive=True))]
        if orders := rehearsal_orders():  # it must not resume from the saves of the real run
            names = [name for name in names if WriteJournal(orders.journal).has_changed(self._root / name)]
        if only_recent:
            names.sort(key=self._time_of_entry)
            names = [*{*names[-_MOST_RECORDED:], *(save.name for save in self.complete)}]
        return [save for name in names if (save := Save.read(self._root / name, name))]

    def _time_of_entry(self, name: str) -> float:
        with suppress(OSError):
            return (self._root / name).stat().st_mtime
        return 0.0

    def begin(self, matches: list[Save], taken: Save | None) -> None:
        """This start has found the `matches`, and has chosen one."""
        if taken:
            self.add(taken)
        self._known_until = max((save.time for save in matches), default=0)
        self._earlier_ranks = self._num_ranks
        self.is_watched = True

    def add(self, save: Save) -> None:
        """It is complete, and the newest."""
        earlier = self._recorded(save.name)
        if earlier and earlier.inode == save.inode and earlier.files != save.files:
            kept = {file for file, status in save.files.items() if earlier.files.get(file) == status}
            self._constant = kept | (self._constant or set())
        self.complete = [*(other for other in self.complete if other.name != save.name), save][-_MOST_RECORDED:]
        self._known_until = max(self._known_until, save.time)

    def _recorded(self, name: str) -> Save | None:
        return next((save for save in self.complete if save.name == name), None)

    # The order

    def judged(self, matches: list[Save]) -> Iterator[tuple[Save, str]]:
        """Each from the newest on, with its `flaw`."""
        ordered = self._in_order(matches)
        while ordered:
            save = ordered.pop()
            yield save, self.flaw(save, ordered[-_MOST_RECORDED:])

    def _in_order(self, matches: list[Save]) -> list[Save]:
        """First those that the record does not have, then its own, then those that were written after it."""
        family_times: dict[str, int] = {}
        for save in matches:
            family_times[family(save.name)] = max(save.time, family_times.get(family(save.name), 0))
        positions = {save.name: position for position, save in enumerate(self.complete)}
        are_times_kept = any(save.files == recorded.files for save in matches for recorded in self.complete)

        def by_name(save: Save) -> tuple[int, list[int]]:
            """A copy may have changed the times. But a number with a point is a metric, and no counter."""
            has_metric = re.search(r"\d\.\d", os.path.basename(save.name))
            return family_times[family(save.name)], [save.time] if has_metric else numbers(save.name)

        def by_record(save: Save) -> tuple[int, int]:
            if are_times_kept and save.time > self._known_until:
                return 2, save.time
            if save.name in positions:
                return 1, positions[save.name]
            relatives = [numbers(name) for name in positions if family(name) == family(save.name)]
            is_later = not are_times_kept and relatives and numbers(save.name) > max(relatives)
            return 2 if is_later else 0, 0

        return sorted(matches, key=lambda save: (by_record(save), by_name(save)))

    # The evidence

    def broken(self, save: Save) -> str:
        """Why its structure is certainly not that of a complete save; else empty."""
        return save.inspect(self._root / save.name)[0]

    def flaw(self, save: Save, older: list[Save]) -> str:
        """Why it may be incomplete; empty if it can be taken. `older`: some matches before it."""
        flaw, unknown = save.inspect(self._root / save.name)
        if flaw:
            return flaw
        recorded = self._recorded(save.name)
        if recorded and (stale := self._stale_file(save, recorded)):
            return f"it was being overwritten, and {stale} is still that of the save before"

        relatives = [other for other in self.complete if family(other.name) == family(save.name)]
        model = recorded or next(reversed(relatives or self.complete), None)
        if model and ("" in model.files) == ("" in save.files):
            return self._difference(save, model, unknown)
        if not self.is_watched:
            return self._shortfall(save, older, unknown)
        if save.has_last_files(self._earlier_ranks) or ("" in save.files and not unknown):
            return ""
        return "the script may have been ended while it wrote this first save"

    def _difference(self, save: Save, model: Save, unknown: list[str]) -> str:
        """From a complete save."""
        if lacking := model.layout - save.layout:
            return f"it lacks {next(iter(lacking)).replace('#', '*')}, which {self.shown(model)} had"
        for file in unknown:
            size = save.sizes[file]
            sizes = [other for name, other in model.sizes.items() if family(name) == family(file)]
            if size not in sizes and not min(sizes, default=1) <= size < _ONE_WRITE_BYTES:
                return f"{file or 'it'} has {size:,} bytes, unlike the last complete save"
        return ""

    def _shortfall(self, save: Save, older: list[Save], unknown: list[str]) -> str:
        """Against saves of which nothing is known, because no run has watched them."""
        for other in older:
            if save.layout < other.layout and not self.broken(other):
                return self._difference(save, other, [])
            for file in unknown if family(other.name) == family(save.name) else ():
                if save.sizes[file] < 0.99 * other.sizes.get(file, 0):
                    return f"{file or 'it'} is smaller than in {self.shown(other)}"
        return "it is empty" if save.sizes == {"": 0} else ""

    def _stale_file(self, save: Save, recorded: Save) -> str:
        """A folder that is overwritten in place may hold whole files of two saves."""
        if save.inode != recorded.inode or save.files == recorded.files:
            return ""
        constant = self._constant
        if constant is None:  # a text from before the first tensors, such as the configuration
            began = min((time for file, (_, time) in recorded.files.items() if not file.endswith(_TEXTS)), default=0)
            constant = {file for file, (_, time) in recorded.files.items() if time < began}
        files = [file for file in recorded.files if file in save.files and file not in constant]
        if kept := [file for file in files if save.files[file] == recorded.files[file]]:
            return kept[0]

        # The record is some saves behind. Files with numbers are those of ranks, which write in any order.
        times = sorted((recorded.files[file][1], save.files[file][1], file) for file in files if not numbers(file))
        return next((later[2] for earlier, later in pairwise(times) if later[1] < earlier[1]), "")
