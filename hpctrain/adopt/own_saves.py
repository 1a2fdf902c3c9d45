"""`OwnSaves`: chooses the matches of `{newest:PATTERN}` at a start, and records which later saves are complete.

own-saves.json in the run directory has `format`, and under "series" the `SaveSeries.record` of each pattern.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from hpctrain.adopt.save_files import Save, family, numbers
from hpctrain.adopt.save_series import SaveSeries
from hpctrain.adopt.script_processes import files_in_writing, workers
from hpctrain.base.fresh_files import afresh
from hpctrain.base.notes import warning
from hpctrain.base.whole_file import read_json_object, write_json
from hpctrain.errors import HpctrainError, InputError

FORMAT = 1
# Without a change for so long, a save is no longer being written: while steps go on, and where none are seen.
_QUIET_SECONDS = 5.0
_QUIET_SECONDS_WITHOUT_STEPS = 60.0
_FEWEST_COUNTED = 4  # lower numbers may be those of a few slots that take turns


@dataclass(frozen=True)
class Sighting:
    """A save, with the step and the monotonic time at which it was first seen as it is."""

    save: Save
    step: int
    time: float


class OwnSaves:
    """Rank 0. Any thread may call its methods.

    Attributes:
        given: the series of the patterns in the script's arguments.
        file: of the record; None while the run has no directory.
        notes: for the user, on the choice.
        taken: the save of each pattern that the script has got.
        last: the path of the newest complete save of this start, and its time in seconds since 1970.
        training_began: the time of the first step, in the same unit; 0 until then.
    """

    def __init__(self, patterns: Sequence[str], num_ranks: int) -> None:
        self._folder, self._num_ranks = Path.cwd(), num_ranks
        self.given = [SaveSeries(pattern, self._folder, num_ranks) for pattern in patterns]
        self.series = [*self.given]
        self.file: Path | None = None
        self.notes: list[str] = []
        self.taken: dict[str, Save] = {}
        self.last: tuple[str, float] | None = None
        self.training_began = 0.0
        self._settled: dict[tuple[str, str], Save] = {}  # by pattern and name: from earlier starts, or recorded
        self._pending: dict[tuple[str, str], Sighting] = {}
        self._saved_at: dict[str, float] = {}  # by pattern, the monotonic time of the last save of this start
        self._interval_began = time.monotonic()
        self._lock = threading.RLock()

    # At the start

    def choose(self, *, may_refuse: bool = True) -> dict[str, str]:
        """The path of the newest complete match of each pattern; empty if there is none.

        Raises InputError if the script would begin again although it had a complete save.
        """
        self._load()
        matches = {series: series.matches() for series in self.series}
        paths = {}
        for series, save in self._newest(matches).items():
            if save:
                self.taken[series.pattern] = save
            elif may_refuse:
                self._refuse_loss(series, matches[series])
            paths[series.pattern] = series.shown(save) if save else ""
            result = f"is {series.shown(save)}" if save else "has no complete match, so its argument is left out"
            self.notes.append(f"{{newest:{series.pattern}}} {result}")
            recorded = [complete.name for complete in series.complete]
            if save and save.name in recorded and recorded[-1] not in {match.name for match in matches[series]}:
                text = f"the newer save {series.shown(series.complete[-1])} is gone"
                self.notes.append(warning("save-gone", text))
            if save and (higher := _higher_than(save, series.complete)):
                text = (
                    f"{series.shown(save)} was written after {series.shown(higher)}. If the script takes its position "
                    "from the name, it now repeats steps: check how it counts after a resume"
                )
                self.notes.append(warning("save-out-of-order", text))
            self._begin(series, matches[series], save)
        return paths

    def follow(self, pattern: str, *, is_new: bool) -> None:
        """Watch a pattern that is not in the arguments. `is_new`: whether its first match has just appeared."""
        with self._lock:
            series = SaveSeries(pattern, self._folder, self._num_ranks)
            matches = [] if is_new else series.matches()
            newest = next((save for save, flaw in series.judged(matches) if not flaw), None)
            self._begin(series, [save for save in matches if newest and save.time <= newest.time], newest)
            if newest and self.training_began:
                times = [save.time / 1e9 for save in matches if save.time < newest.time]
                series.seconds = newest.time / 1e9 - max(times) if times else 0.0
                self._interval_began = time.monotonic() - (time.time() - newest.time / 1e9)
                self.last = series.shown(newest), newest.time / 1e9
            self.series.append(series)

    def _begin(self, series: SaveSeries, matches: list[Save], taken: Save | None) -> None:
        series.begin(matches, taken)
        self._settled |= {(series.pattern, save.name): save for save in matches}

    def _load(self) -> None:
        content = read_json_object(afresh(self.file)) if self.file else None
        if content is None:
            return
        if content.get("format") != FORMAT:
            raise InputError(
                f"{self.file} has format {content.get('format')!r}, but this version of hpctrain reads format "
                f"{FORMAT}: install a newer one"
            )
        patterns = [series.pattern for series in self.series]
        with suppress(KeyError, TypeError):  # a damaged record is as none
            for series in self.series:
                same = [record for record in content["series"] if record["pattern"] == series.pattern]
                others = [record for record in content["series"] if record["pattern"] not in patterns]
                moved = [record for record in others if record["tail"] == series.tail and series.matches()]
                for record in (same or moved)[:1]:
                    series.load(record)

    def _newest(self, matches: dict[SaveSeries, list[Save]]) -> dict[SaveSeries, Save | None]:
        newest: dict[SaveSeries, Save | None] = dict.fromkeys(matches)
        for series, saves in matches.items():
            for save, flaw in series.judged(saves):
                flaw = flaw or self._lacking_partner(series, save, matches)
                if not flaw:
                    newest[series] = save
                    break
                self.notes.append(f"{series.shown(save)} is passed over: {flaw}")
        return newest

    def _lacking_partner(self, series: SaveSeries, save: Save, matches: dict[SaveSeries, list[Save]]) -> str:
        """Numbered files in one folder, such as those of the two models of a GAN, make one save together."""
        for other, saves in matches.items():
            shared = {str(numbers(match.name)) for match in saves} & {str(numbers(own.name)) for own in matches[series]}
            if other is not series and other.folder == series.folder and shared - {"[]"}:
                partners = [match for match in saves if numbers(match.name) == numbers(save.name)]
                if all(other.flaw(partner, []) for partner in partners):
                    return f"no complete match of {other.pattern} has its number"
        return ""

    def _refuse_loss(self, series: SaveSeries, matches: list[Save]) -> None:
        placeholder = f"{{newest:{series.pattern}}}"
        if matches and (series.complete or not series.is_watched):
            save, flaw = next(series.judged(matches))
            raise InputError(
                f"{placeholder} has no complete match: {series.shown(save)} cannot be taken, because "
                f"{flaw or 'its partner is incomplete'}. Put back a complete save. To begin again, remove this one and "
                "use another run.dir"
            )
        if series.complete:
            raise InputError(
                f"{placeholder} has no match in {self._folder}, but this run has saved "
                f"{series.shown(series.complete[-1])}. Put that back, or use another run.dir to begin again"
            )

    # While the script runs

    def begin_training(self) -> None:
        """The first step has ended."""
        self.training_began, self._interval_began = time.time(), time.monotonic()

    def is_saving(self, *, has_steps: bool) -> bool:
        """Whether the last look has found a save that may still be written. `has_steps`: whether steps go on."""
        quiet = _QUIET_SECONDS if has_steps else _QUIET_SECONDS_WITHOUT_STEPS
        return any(time.monotonic() - seen.time < quiet for seen in [*self._pending.values()])

    @property
    def next_expected(self) -> float:
        """The monotonic time of the next save, by the pace so far; in the past if that is not known."""
        return self._interval_began + max((series.seconds for series in self.series), default=0.0)

    def have_all_saved_since(self, moment: float) -> bool:
        """Whether each pattern to which this start saves has a complete save since this monotonic time."""
        return bool(self._saved_at) and min(self._saved_at.values()) >= moment

    def look(self, step: int) -> None:
        """Record the saves that have become complete. `step`: the last that has ended; 0 if none is seen."""
        with self._lock:
            earlier, pending = self._pending, {}
            for series in self.series:
                saves = sorted(series.matches(only_recent=True), key=lambda save: save.time)
                for save in saves:
                    key = series.pattern, save.name
                    if self._settled.get(key) == save:
                        continue
                    is_unchanged = key in earlier and earlier[key].save == save
                    seen = earlier[key] if is_unchanged else Sighting(save, step, time.monotonic())
                    if not series.flaw(save, []) or (is_unchanged and self._is_over(series, seen, step, saves[-1])):
                        self._add(series, save)
                    else:
                        pending[key] = seen
            self._pending = pending

    def _is_over(self, series: SaveSeries, seen: Sighting, step: int, newest: Save) -> bool:
        """Whether the script has finished a save that its files alone do not show to be complete."""
        if series.broken(seen.save):
            return False
        quiet = time.monotonic() - seen.time
        if "" in seen.save.files and (step > seen.step or not step):
            return os.path.realpath(self._folder / series.shown(seen.save)) not in files_in_writing(workers())
        if step > seen.step or (not step and newest.time > seen.save.time):
            # One that differs from the last may still be written in the background.
            return not series.complete or quiet > _QUIET_SECONDS
        return not step and quiet > _QUIET_SECONDS_WITHOUT_STEPS

    def before_rename(self, source: str, target: str) -> None:
        """A whole file that a script renames to a match is complete, even if a kill follows. `target` is absolute."""
        for series in self.series:
            name = series.name_of(target)
            is_rotated = series.name_of(os.path.abspath(source))
            if name and not is_rotated and (save := Save.read(Path(source), name)):
                with self._lock:
                    self._add(series, save)

    def _add(self, series: SaveSeries, save: Save) -> None:
        if series.complete and save.time < series.complete[-1].time and series.pattern in self._saved_at:
            self._settled[series.pattern, save.name] = save  # a later one was known to be complete first
            return
        if series.pattern in self._saved_at:
            series.seconds = (save.time - series.complete[-1].time) / 1e9
        elif self.training_began and not series.seconds:
            series.seconds = time.monotonic() - self._interval_began
        series.add(save)
        self._settled[series.pattern, save.name] = save
        self._saved_at[series.pattern] = self._interval_began = time.monotonic()
        self.last = series.shown(save), save.time / 1e9
        self.write()

    def write(self) -> None:
        """Write the record. A full disk must not end the script."""
        with self._lock, suppress(HpctrainError):
            if self.file and self.series:
                write_json(self.file, {"format": FORMAT, "series": [series.record() for series in self.series]})


def _higher_than(save: Save, recorded: Sequence[Save]) -> Save | None:
    """An earlier save with a higher counter in its name. A name with several numbers may hold a metric."""
    earlier = [other for other in recorded if other.time < save.time and family(other.name) == family(save.name)]
    if len(numbers(save.name)) != 1 or max(numbers(other.name) for other in [save, *earlier]) < [_FEWEST_COUNTED]:
        return None
    return next((other for other in reversed(earlier) if numbers(other.name) > numbers(save.name)), None)
