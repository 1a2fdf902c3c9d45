"""`Note`: a message for the user that does not end the program.

A warning says that results may be wrong, or that work may be lost. Anything else is a plain note, which code may pass
as a `str`. People stop reading notes if a lost scheduler looks like advice, so only warnings are repeated at the end.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Callable, Mapping
from typing import Any

from hpctrain.base.printable import heading_and_rows

NOTE, WARNING = "note", "warning"
WARNING_LABEL = re.compile(r" \[WARNING ([\w-]+)\]$", re.MULTILINE)
_WORDS_IN_ID = 4
_WORD = re.compile(r"(?<!\S)[a-z]+(?=[,;]?(?:\s|$))")  # no path, setting or class
_VARYING = re.compile(r'"[^"]*"|\([^)]*\)|(?<=\d )([a-z]{3,})s\b(?<![si]s)')  # names, asides, plurals


class Note(str):
    """A text with a level and an id. As a `str` it passes through any list or callback, but formatting loses both."""

    id = ""
    level = NOTE

    @property
    def labelled(self) -> str:
        """As terminals and logs show it."""
        if self.level != WARNING:
            return str(self)
        heading, *rows = heading_and_rows(self)
        return "\n".join([f"{heading} [WARNING {self.id}]", *rows])

    def with_text(self, text: str) -> Note:
        """Return a note with the same id and level."""
        return named_note(self.id, text, self.level)

    def entry(self) -> dict[str, str]:
        """As summary.json has it."""
        return {"id": self.id, "level": self.level, "text": str(self)}


OPEN_RUNS: list[Callable[[Note], bool]] = []
"""For each open run of this process, a function that records a note, and returns whether to show it."""


def named_note(note_id: str, text: str, level: str = NOTE) -> Note:
    """Return a note whose id does not depend on its text."""
    note = Note(text)
    note.id, note.level = note_id, level
    return note


def warning(note_id: str, text: str) -> Note:
    """Return a note which says that results may be wrong, or that work may be lost."""
    return named_note(note_id, text, WARNING)


def as_note(text: str) -> Note:
    """A plain text gets its first words as its id, without the names and numbers that differ between runs."""
    if isinstance(text, Note):
        return text
    clauses = [_WORD.findall(clause) for clause in _VARYING.sub(r"\1", text).split(": ")]
    words = next((words for words in clauses if len(words) > 1), clauses[-1])  # a single word may be a folder
    return named_note("-".join(words[:_WORDS_IN_ID]) or NOTE, text)


def note_about(name: object, text: str) -> str:
    """Return "name: text" with the id and the level of the text."""
    return as_note(text).with_text(f"{name}: {text}")


def stored_notes(content: Mapping[str, Any]) -> list[Note]:
    """Read the entries "notes" of a summary; damaged ones are left out."""
    entries = content.get("notes")
    if not isinstance(entries, list):
        return []
    whole = [entry for entry in entries if isinstance(entry, dict) and entry.keys() >= {"id", "level", "text"}]
    return [named_note(str(entry["id"]), str(entry["text"]), str(entry["level"])) for entry in whole]


def warning_ids(summary: Mapping[str, Any]) -> set[str]:
    """Return the ids of the warnings in a summary."""
    return {note.id for note in stored_notes(summary) if note.level == WARNING}


def warn_caller(text: str, stacklevel: int = 1) -> None:
    """Python's `warnings.warn`, for code that also works without a run. An open run records it, and may silence it."""
    if not OPEN_RUNS or OPEN_RUNS[-1](as_note(text)):
        warnings.warn(str(text), stacklevel=stacklevel + 1)
