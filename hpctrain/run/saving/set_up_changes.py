"""`SetUpChanges`: notices what a resumed script changes in its tracked objects before it reaches the checkpoint.

Such a change is undone, with a note. `SetUpEdits` decides on the options of optimizers.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager

from hpctrain.run.saving.tracked import TrackedState


class SetUpChanges:
    """All ranks call each method."""

    def __init__(self, tracked: TrackedState, note: Callable[[str], None]) -> None:
        self._tracked = tracked
        self._note = note
        self._checksums: dict[str, int] = {}
        self._as_loaded: dict[str, int] = {}

    def watch(self, names: Iterable[str]) -> None:
        """These objects have just been tracked."""
        checksums = self._tracked.checksums(names)
        self._checksums |= checksums
        self._as_loaded |= checksums

    def forget(self, names: Iterable[str]) -> None:
        """The run itself has changed these objects, so their next load must be complete."""
        for name in names:
            self._checksums.pop(name, None)

    def end(self) -> None:
        """Further changes are the work of training. Any rank."""
        self._checksums, self._as_loaded = {}, {}

    @contextmanager
    def loading(self, names: Collection[str]) -> Iterator[set[str]]:
        """Context in which these objects get the state of the checkpoint again. Yields those that still have it."""
        watched = [name for name in self._checksums if name in names]
        changed = self._changed(watched)
        yield {name for name in watched if self._checksums[name] == self._as_loaded[name]}
        for name in self._changed(changed):  # `SetUpEdits` may have kept all that the script has changed
            self._note(
                f"{name} is loaded again, which undoes what the script has changed in it since it was tracked. To keep "
                "a change, make it inside the inner loop"
            )

    def _changed(self, names: Iterable[str]) -> list[str]:
        before, present = self._checksums, self._tracked.checksums(names)
        self._checksums = before | present
        return [name for name in present if present[name] != before[name]]
