"""`SetUpChanges`: notices what a resumed script changes in its tracked objects before it reaches the checkpoint.

By default such a change is undone, with a note. With the meanings of 0.1.0 it is kept, unless it is known to be in the
checkpoint already: the same program made it at its first start too, or it follows a loop that is skipped.
`SetUpEdits` decides on the options of optimizers.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager

from hpctrain.job.old_meanings import WAY_BACK
from hpctrain.run.saving.tracked import TrackedState


class SetUpChanges:
    """All ranks call each method.

    Attributes:
        at_first_start: the objects that the set-up changed then; only known with the meanings of 0.1.0.
    """

    def __init__(self, tracked: TrackedState, note: Callable[[str], None], *, has_old_meanings: bool) -> None:
        self._tracked = tracked
        self._note = note
        self._has_old_meanings = has_old_meanings
        self._checksums: dict[str, int] = {}
        self._as_loaded: dict[str, int] = {}
        self.at_first_start: set[str] = set()

    def watch(self, names: Iterable[str]) -> None:
        """These objects have just been tracked."""
        checksums = self._tracked.checksums(names)
        self._checksums |= checksums
        self._as_loaded |= {name: checksum for name, checksum in checksums.items() if name not in self._tracked.kept}

    def end(self) -> None:
        """Further changes are the work of training. Any rank."""
        self._checksums, self._as_loaded = {}, {}

    def record(self) -> None:
        """Set-up of the first start ends."""
        self.at_first_start.update(self._changed(self._checksums))

    def decide(self, *, is_before_loops: bool, has_skipped: bool, is_same_program: bool) -> None:
        """Set-up of a resumed script ends."""
        if not self._has_old_meanings:
            return
        for name in self._changed(self._checksums):
            may_count_starts = isinstance(self._tracked.objects[name], dict | list)
            is_repeated = is_same_program and name in self.at_first_start and not may_count_starts
            if name in self._tracked.kept and not has_skipped:
                continue
            if is_before_loops and not is_repeated:
                self._tracked.kept.add(name)
                self._note(f"{name} keeps what the script has changed in it since run.track(), as with version 0.1.0")
            else:
                self._tracked.kept.discard(name)
                self._note_undone(name)

    @contextmanager
    def loading(self, names: Collection[str]) -> Iterator[set[str]]:
        """Context in which these objects get the state of the checkpoint again. Yields those that still have it."""
        watched = [name for name in self._checksums if name in names]
        if self._has_old_meanings:  # `decide` tells the user
            changed, present = [], self._tracked.checksums(watched)
        else:
            changed = self._changed(watched)
            present = self._checksums
        yield {name for name in watched if name in self._as_loaded and present.get(name) == self._as_loaded[name]}
        for name in self._changed(changed):  # `SetUpEdits` may have kept all that the script has changed
            self._note_undone(name)

    def _changed(self, names: Iterable[str]) -> list[str]:
        before, present = self._checksums, self._tracked.checksums(names)
        self._checksums = before | present
        return [name for name in present if present[name] != before[name]]

    def _note_undone(self, name: str) -> None:
        message = f"{name} is loaded again, which undoes what the script has changed in it since it was tracked"
        if not self._has_old_meanings:
            message += f". To keep a change, make it inside the inner loop, or set {WAY_BACK}"
        self._note(message)
