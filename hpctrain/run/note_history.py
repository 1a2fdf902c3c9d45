"""`NoteHistory`: the notes of all starts of a run, for its summary. Checkpoints carry them past a killed start."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from hpctrain.base.notes import WARNING, Note, as_note

_MOST_OF_AN_ID = 8
_MOST_NOTES = 200  # a script may give one in every step; warnings are kept beyond that


class NoteHistory:
    """Each rank has one. That of rank 0 is stored."""

    def __init__(self) -> None:
        self._notes: dict[Note, None] = {}
        self._counts: Counter[str] = Counter()

    def add(self, texts: Iterable[str]) -> None:
        """Keep the ones that are new."""
        for note in map(as_note, texts):
            has_room = note.level == WARNING or len(self._notes) < _MOST_NOTES
            if has_room and note not in self._notes and self._counts[note.id] < _MOST_OF_AN_ID:
                self._notes[note] = None
                self._counts[note.id] += 1

    @property
    def warnings(self) -> list[Note]:
        """Oldest first."""
        return [note for note in self._notes if note.level == WARNING]

    def entries(self) -> list[dict[str, str]]:
        """The value of "notes" in summary.json."""
        return [note.entry() for note in self._notes]
