"""backup.json in a run directory: which folder of the backup store belongs to this run.

The folder of /data/runs/rain/first is rain-HASH/first.TIME.RANDOM, with the hash of /data/runs/rain: so the path alone
finds it after the directory is lost. Only the directory that drew the name writes there. One that was copied, moved or
restored draws another, because the original may still be training. So does a run that goes back, or has lost files
that it cannot restore: its copies must not replace those that it no longer has.
"""

from __future__ import annotations

import hashlib
import os
import re
import secrets
from collections.abc import Callable
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from pathlib import Path

from hpctrain.base.whole_file import read_json_object, write_json
from hpctrain.run_dir.identity import RunIdentity
from hpctrain.run_dir.run_dir import RunDir

ListNames = Callable[[str], list[str]]
"""Lists the names in a folder of a store."""

FORMAT = 1
_RUN_FOLDER = re.compile(r"([\w-]+)\.(\d{8}T\d{12})\.[0-9a-f]{8}")
_PARENT_FOLDER = re.compile(r"[\w-]*-[0-9a-f]{8}")


@dataclass(frozen=True)
class BackupIdentity:
    """The content of backup.json, besides `format`.

    Attributes:
        folder: in the store.
        restored_from, shared_step: see `BackupIndex`.
        place: the store that has last accepted the run, without credentials; empty if none has.
    """

    folder: str
    restored_from: str = ""
    place: str = ""
    shared_step: int | None = None

    @classmethod
    def draw(cls, run_dir: RunDir, restored_from: str = "", shared_step: int | None = None) -> BackupIdentity:
        """A new one."""
        folder = f"{_prefix(run_dir)}{datetime.now(UTC):%Y%m%dT%H%M%S%f}.{secrets.token_hex(4)}"
        return cls(folder, restored_from, "", shared_step)

    @classmethod
    def read(cls, run_dir: RunDir) -> BackupIdentity | None:
        """None if there is none. A directory that was copied or moved gets a `successor`."""
        content = read_json_object(run_dir.backup) or {}
        folder, restored_from, place = (str(content.get(key, "")) for key in ("folder", "restored_from", "place"))
        if content.get("format") != FORMAT or not _RUN_FOLDER.fullmatch(folder.partition("/")[2]):
            return None
        shared_step = content.get("shared_step")
        written = cls(folder, restored_from, place, shared_step if isinstance(shared_step, int) else None)
        if folder.startswith(_prefix(run_dir)):
            return written
        run = RunIdentity.read(run_dir)
        return written.successor(run_dir, run.saved_step) if run else None

    def successor(self, run_dir: RunDir, step: int) -> BackupIdentity:
        """A new folder for a run that shares the copies in this one up to `step`."""
        if self.place:
            return self.draw(run_dir, self.folder, step)
        return self.draw(run_dir, self.restored_from, step if self.shared_step is None else min(step, self.shared_step))

    def write(self, run_dir: RunDir) -> None:
        """Raises HpctrainError."""
        write_json(run_dir.backup, {"format": FORMAT, **asdict(self)})


def folders_of(list_names: ListNames, run_dir: RunDir) -> list[str]:
    """Those of all runs that have had this directory, newest first."""
    prefix = _prefix(run_dir)
    return [folder for folder in _newest_first(list_names, prefix.partition("/")[0]) if folder.startswith(prefix)]


def directories_in(list_names: ListNames, parent: Path) -> set[str]:
    """The names of the run directories in `parent` that have a folder, if they are plain ones."""
    folders = _newest_first(list_names, _parent_folder(parent.resolve()))
    return {folder.partition("/")[2].partition(".")[0] for folder in folders}


def leave_folder(run_dir: RunDir, step: int) -> None:
    """From now on the run has another folder, if it has had one; they share the copies up to `step`."""
    if known := BackupIdentity.read(run_dir):
        known.successor(run_dir, step).write(run_dir)


def all_folders(list_names: ListNames) -> list[str]:
    """Those of all runs in a store."""
    parents = filter(_PARENT_FOLDER.fullmatch, list_names(""))
    return [folder for parent in parents for folder in _newest_first(list_names, parent)]


def _newest_first(list_names: ListNames, parent: str) -> list[str]:
    matches = filter(None, map(_RUN_FOLDER.fullmatch, list_names(parent)))
    return [f"{parent}/{match[0]}" for match in sorted(matches, key=lambda match: match[2], reverse=True)]


def _prefix(run_dir: RunDir) -> str:
    path = run_dir.path.resolve()
    name = path.name if path.name == _plain(path.name) else f"{_plain(path.name)}-{_hash(path)}"
    return f"{_parent_folder(path.parent)}/{name}."


def _parent_folder(path: Path) -> str:
    return f"{_plain(path.name)}-{_hash(path)}"


def _plain(name: str) -> str:
    """Without characters that fsspec takes for patterns, or that a store refuses."""
    return re.sub(r"[^A-Za-z0-9_-]", "_", name)[:100]


def _hash(path: Path) -> str:
    return hashlib.sha256(os.fsencode(path)).hexdigest()[:8]
