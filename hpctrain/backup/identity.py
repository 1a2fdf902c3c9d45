"""backup.json in a run directory: which folder of the backup store belongs to this run.

The folder of /data/runs/rain/first is rain-HASH/first.TIME.RANDOM, with the hash of /data/runs/rain: so the path alone
finds it after the directory is lost. Only the directory that drew the name writes there. One that was copied, moved or
restored draws another, because the original may still be training.
"""

from __future__ import annotations

import hashlib
import os
import re
import secrets
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from pathlib import Path

from hpctrain.backup.store import BackupStore
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.whole_file import read_json_object, write_json

FORMAT = 1
_RUN_FOLDER = re.compile(r"([\w-]+)\.(\d{8}T\d{12})\.[0-9a-f]{8}")
_PARENT_FOLDER = re.compile(r"[\w-]*-[0-9a-f]{8}")


@dataclass(frozen=True)
class BackupIdentity:
    """The content of backup.json, besides `format`.

    Attributes:
        folder: in the store.
        restored_from: see `BackupIndex`.
        place: the store that has last accepted the run, without credentials; empty if none has.
    """

    folder: str
    restored_from: str = ""
    place: str = ""

    @classmethod
    def draw(cls, run_dir: RunDir, restored_from: str = "") -> BackupIdentity:
        """A new one."""
        return cls(f"{_prefix(run_dir)}{datetime.now(UTC):%Y%m%dT%H%M%S%f}.{secrets.token_hex(4)}", restored_from)

    @classmethod
    def read(cls, run_dir: RunDir) -> BackupIdentity | None:
        """None if there is none, or that of a directory elsewhere."""
        content = read_json_object(run_dir.backup) or {}
        found = cls(*(str(content.get(key, "")) for key in ("folder", "restored_from", "place")))
        is_valid = content.get("format") == FORMAT and _RUN_FOLDER.fullmatch(found.folder.partition("/")[2])
        return found if is_valid and found.folder.startswith(_prefix(run_dir)) else None

    def write(self, run_dir: RunDir) -> None:
        """Raises HpctrainError."""
        write_json(run_dir.backup, {"format": FORMAT, **asdict(self)})


def folders_of(store: BackupStore, run_dir: RunDir) -> list[str]:
    """Those of all runs that have had this directory, newest first."""
    prefix = _prefix(run_dir)
    return [folder for folder in _newest_first(store, prefix.partition("/")[0]) if folder.startswith(prefix)]


def folders_of_job(store: BackupStore, parent: Path) -> list[str]:
    """Those of the run directories in `parent` that are named after their time, newest first."""
    return [folder for folder in _newest_first(store, _parent_folder(parent.resolve())) if re.search(r"/\d", folder)]


def all_folders(store: BackupStore) -> list[str]:
    """Those of all runs in a store."""
    parents = filter(_PARENT_FOLDER.fullmatch, store.names(""))
    return [folder for parent in parents for folder in _newest_first(store, parent)]


def _newest_first(store: BackupStore, parent: str) -> list[str]:
    matches = filter(None, map(_RUN_FOLDER.fullmatch, store.names(parent)))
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
