"""Finds the files that several runs of a sweep have written, so that only the last run's result is left."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from hpctrain.base.formatting import count, listed
from hpctrain.base.fresh_files import afresh
from hpctrain.errors import HpctrainError
from hpctrain.launch.write_journal import JournalEntry, WriteJournal, starts_with

_OF_TRACKERS = {"wandb", "mlruns"}  # folders whose files these libraries share between runs on purpose


def check_shared_files(folder: Path) -> None:
    """Raise HpctrainError if a run has replaced another's file, by the journals in `folder`. Else remove their copies.

    Runs may append to one log, and may write the same content, as they do with a download or a cache.
    """
    if not afresh(folder).is_dir():
        return
    journals = {path.name: WriteJournal(afresh(path)) for path in folder.glob("[!.]*")}
    checked = folder / ".checked"  # older entries have passed, and have no copies any more
    checked_at = checked.stat().st_mtime_ns if checked.exists() else 0
    writers: dict[Path, dict[str, JournalEntry]] = {}
    set_ups = {name: journal.read_set_up() for name, journal in journals.items()}
    for name, journal in journals.items():
        for entry in journal.entries():
            writers.setdefault(entry.path, {})[name] = entry

    def has_replaced(name: str, entry: JournalEntry) -> bool:
        if entry.copy and entry.copy.original.is_file() and entry.copy.original.stat().st_size:
            return not (starts_with(entry.path, entry.copy.original) or _extends_json(entry.path, entry.copy.original))
        # The runs opened the file at the same moment. That is harmless for what they prepare before their first step.
        set_up = set_ups[name]
        is_result = set_up is not None and str(entry.path) not in set_up and "cache" not in entry.path.parent.name
        return is_result and not entry.appends

    shared = {}
    for path, entries in sorted(writers.items()):
        if len(entries) > 1 and path.is_file() and not path.is_symlink() and _OF_TRACKERS.isdisjoint(path.parts):
            _, *later = sorted(entries, key=lambda name: entries[name].time)
            if any(has_replaced(name, entries[name]) for name in later if entries[name].time > checked_at):
                shared[path] = entries
    if shared:
        raise HpctrainError(_message(shared))
    checked.touch()
    for entry in (entry for entries in writers.values() for entry in entries.values()):
        if entry.copy:
            with suppress(OSError):
                entry.copy.original.unlink()


def _extends_json(path: Path, original: Path) -> bool:
    """Whether a run has added its result to the list or the table of the earlier runs."""
    with suppress(OSError, ValueError):
        if path.suffix == ".json":
            match json.loads(path.read_bytes()), json.loads(original.read_bytes()):
                case dict(now), dict(before):
                    return before.items() <= now.items()
                case list(now), list(before):
                    return all(entry in now for entry in before)
    return False


def _message(shared: Mapping[Path, Mapping[str, JournalEntry]]) -> str:
    path, entries = next(iter(shared.items()))
    others = f" and {count(len(shared) - 1, 'other file')}" if len(shared) > 1 else ""
    copies = [str(entry.copy.original) for entry in entries.values() if entry.copy]
    kept = f" What they replaced is in {listed(copies)}." if copies else ""
    return (
        f"the runs {listed(sorted(entries))} have all written {os.path.relpath(path)}{others}, so only the last "
        f"version is left.{kept} Let each run write into its own directory, which is {{run_dir}} in a script's "
        "arguments and run.dir in its code, and repeat the sweep with another --out"
    )
