"""The index of a run's backup: the list of its complete copies. What the index does not name does not count.

    rain-5d41402a/first.20261121T101530123456.9c04b1f2/    the folder of one run: see `identity.py`
      index.json  index-spare.json     the same twice, since not every store replaces a file atomically
      step-00000100.1f3a77c0/          the files of a checkpoint
      run.6b2e90d4/                    metrics.jsonl and other files of the run directory
      base-5d41402abc4b.77c01f3a/      the pretrained model, with checkpoint.keep_base

A copy is never changed. It is written before the index that names it, and removed after the first that does not.
"""

from __future__ import annotations

import hashlib
import io
import json
import re
from dataclasses import asdict, dataclass, field
from typing import Any

from hpctrain.errors import CheckpointError, SettingsError
from hpctrain.migrations.backup_index import FORMAT, READ_FORMATS, in_lowest_format, migrated
from hpctrain.services.backup.store import BackupStore

NAMES = ("index.json", "index-spare.json")
COPY_FOLDER = re.compile(r"(step-\d{8,}|run|base-[0-9a-f]{12})\.[0-9a-f]{8}")


@dataclass(frozen=True)
class BackupCopy:
    """A folder beside the index, and the SHA-256 of each of its files."""

    folder: str
    files: dict[str, str]

    def __post_init__(self) -> None:
        if not COPY_FOLDER.fullmatch(self.folder) or any("/" in file or not file.strip(".") for file in self.files):
            raise ValueError("a name leads out of its folder")

    @property
    def name(self) -> str:
        """That of the checkpoint."""
        return self.folder.partition(".")[0]

    @property
    def step(self) -> int:
        """That of the checkpoint."""
        return int(self.name.removeprefix("step-"))


@dataclass(frozen=True)
class BackupIndex:
    """The content of index.json, besides `format` and `checksum`.

    Attributes:
        restored_from: the folder that stands for this one until it has a checkpoint.
        shared_step: the last step of that folder that is of this run's history; None: all are.
        checkpoints: newest first.
        run_files: those that a run can be continued without.
        job, best, identity: the texts of job.json, best.json and identity.json; empty if there is none.
        best_names: the checkpoints that retention leaves alone.
        wrapped_key: the text of wrapped-key.json; only the index of an encrypted run has it.
        bases: the copies of `RunDir.kept_bases`.
    """

    restored_from: str = ""
    checkpoints: list[BackupCopy] = field(default_factory=list)
    run_files: BackupCopy | None = None
    job: str = ""
    best: str = ""
    best_names: list[str] = field(default_factory=list)
    wrapped_key: str = ""
    identity: str = ""
    shared_step: int | None = None
    bases: list[BackupCopy] = field(default_factory=list)


def write_index(store: BackupStore, folder: str, index: BackupIndex) -> None:
    """Raises the errors of the store."""
    content = in_lowest_format(asdict(index))
    encoded = json.dumps({**content, "checksum": _checksum(content)}, indent=1).encode()
    for name in NAMES:
        store.upload(io.BytesIO(encoded), f"{folder}/{name}")


def read_index(store: BackupStore, folder: str) -> BackupIndex | None:
    """None if there is none. Raises CheckpointError if it is damaged, and SettingsError for a newer format."""
    is_damaged = False
    for name in NAMES:
        try:
            content = json.loads(store.read(f"{folder}/{name}"))
            if content.pop("checksum") != _checksum(content):
                raise ValueError
            if (version := content["format"]) not in READ_FORMATS:
                raise SettingsError(
                    f"{store.shown}/{folder}/{name} has format {version!r}, but this version of hpctrain reads {FORMAT}"
                )
            content = migrated(content)
            del content["format"]
            content["checkpoints"] = [BackupCopy(**copy) for copy in content["checkpoints"]]
            if any(not copy.name.startswith("step-") for copy in content["checkpoints"]):
                raise ValueError
            content["run_files"] = content["run_files"] and BackupCopy(**content["run_files"])
            content["bases"] = [BackupCopy(**copy) for copy in content["bases"]]
            return BackupIndex(**content)
        except FileNotFoundError:
            continue
        except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
            is_damaged = True
    if is_damaged:
        raise CheckpointError(f"{store.shown}/{folder}: {' and '.join(NAMES)} are damaged")
    return None


def _checksum(content: dict[str, Any]) -> str:
    return hashlib.sha256(json.dumps(content, sort_keys=True).encode()).hexdigest()
