"""The manifest of a checkpoint: a list of its files, with sizes and checksums, and its place in the run.

    step-00000100/
      model.safetensors  optimizer.safetensors   arrays; or several files of each kind, see `snapshot`
      rank-0003.safetensors                      state of a single rank, for some strategies
      state.json                                 plain numbers and strings
      manifest.json

There is no pickle, so loading a checkpoint cannot run code. `manifest.json` is written last, so a checkpoint without
one is incomplete. It contains:

    format    version of this layout
    step      training steps done
    sequence  number of the checkpoint in its run directory, in order of writing, from 1
    written   time of day, UTC
    hpctrain  version that wrote it
    files     for each file its size, its SHA-256 and the dtype and shape of each tensor; for a part of an array also
              the name and shape of the whole array, and the start of the part in each dim
    checksum  SHA-256 of all of the above, to distinguish a damaged manifest from a damaged file
"""

from __future__ import annotations

import hashlib
import json
import math
import re
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

from hpctrain.checkpoint.storage import Storage
from hpctrain.errors import CheckpointError
from hpctrain.layout.shards import Shard
from hpctrain.version import __version__

NAME = "manifest.json"
STATE = "state.json"
FORMAT = 2
READ_FORMATS = (1, 2)  # version 1 had only whole arrays, in one file for each kind


def name_of(step: int) -> str:
    """The name of a checkpoint in its storage."""
    return f"step-{step:08d}"


def step_of(name: str) -> str:
    """The step in the name of a checkpoint, for messages; the name if it has none."""
    return match[1] if (match := re.search(r"step-0*(\d+)", name)) else name


def build(step: int, sequence: int, files: Mapping[str, Mapping[str, Any]]) -> dict[str, Any]:
    """The manifest of these files, each with its entry."""
    manifest: dict[str, Any] = {
        "format": FORMAT,
        "step": step,
        "sequence": sequence,
        "written": datetime.now(UTC).isoformat(timespec="seconds"),
        "hpctrain": __version__,
        "files": dict(sorted(files.items())),
    }
    return {**manifest, "checksum": _checksum(manifest)}


def tensor_entry(shard: Shard, dtype: str) -> dict[str, Any]:
    """The entry of an array, or of a part of one, in that of its file."""
    entry: dict[str, Any] = {"dtype": dtype, "shape": [*shard.shape]}
    if shard.is_whole:
        return entry
    name, starts = shard.name.partition("/")[2], [cut.start for cut in shard.slices]
    return {**entry, "name": name, "global_shape": [*shard.global_shape], "starts": starts}


def load(storage: Storage, name: str) -> dict[str, Any]:
    """The manifest of a checkpoint, after a check that it is undamaged.

    Raises CheckpointError if it is missing, damaged, or in a format unknown to this version.
    """
    location = storage.location(name)
    try:
        manifest = load_json(storage, name, NAME)
    except FileNotFoundError:
        _sizes(storage, name)  # raises if there is nothing at all
        raise CheckpointError(f"{location}: {NAME} is missing: this is not a checkpoint, or it is incomplete") from None
    except OSError as error:
        raise CheckpointError(f"{location}: {NAME} cannot be read: {error.strerror}") from error
    except ValueError as error:
        raise CheckpointError(f"{location}: {NAME} is damaged: it is not JSON ({error})") from None
    if not isinstance(manifest, dict) or "format" not in manifest:
        raise CheckpointError(f"{location}: {NAME} is damaged: it contains no format version")
    if manifest["format"] not in READ_FORMATS:
        raise CheckpointError(
            f"{location}: {NAME} has format {manifest['format']!r}, but this version of hpctrain only reads "
            "formats 1 and 2"
        )
    if manifest.pop("checksum", None) != _checksum(manifest):
        raise CheckpointError(f"{location}: {NAME} is damaged: its checksum does not match its content")
    if wrong := _malformed(manifest):
        raise CheckpointError(f"{location}: {NAME} is damaged: it has no valid {wrong}")
    return manifest


def load_json(storage: Storage, name: str, file: str) -> Any:
    """The content of a file of a checkpoint. Raises OSError, and ValueError if it is not JSON."""
    with storage.open(name, file) as opened:
        try:
            return json.loads(opened.read())
        except RecursionError:
            raise ValueError("nested too deeply") from None


def check_sizes(storage: Storage, name: str, manifest: Mapping[str, Any]) -> None:
    """Raise CheckpointError if a file is missing or its size differs from the manifest."""
    location, sizes = storage.location(name), _sizes(storage, name)
    for file, entry in manifest["files"].items():
        if file not in sizes:  # nor is a path that leads elsewhere
            raise CheckpointError(f"{location}: {file!r} is missing, or is not a regular file")
        if sizes[file] != entry["bytes"]:
            raise CheckpointError(f"{location}: {file} is damaged: it has {sizes[file]:,} bytes of {entry['bytes']:,}")


def newest_first(storage: Storage) -> list[str]:
    """The names of all checkpoints, from the one written last: the highest step, unless a run went back."""
    return sorted(storage.names(), key=lambda name: (_sequence(storage, name), name), reverse=True)


def next_sequence(storage: Storage) -> int:
    """The place of the next checkpoint in the order of writing."""
    sequences = (_sequence(storage, name) for name in storage.names())
    return 1 + max((int(sequence) for sequence in sequences if sequence < math.inf), default=0)


def _sequence(storage: Storage, name: str) -> float:
    """Position of a checkpoint in the order of writing; an unreadable one may be the newest, and is listed first."""
    try:
        return int(load(storage, name)["sequence"])
    except CheckpointError:
        return math.inf


def _sizes(storage: Storage, name: str) -> dict[str, int]:
    try:
        return storage.sizes(name)
    except FileNotFoundError:
        raise CheckpointError(f"there is no checkpoint at {storage.location(name)}") from None
    except OSError as error:
        raise CheckpointError(f"{storage.location(name)} cannot be read: {error.strerror}") from error


def _malformed(manifest: Mapping[str, Any]) -> str:
    """A description of the first missing or wrong field; empty if there is none."""
    files = manifest.get("files")
    if not isinstance(files, dict) or not all(isinstance(entry, dict) for entry in files.values()):
        return "list of files"
    numbers = {name: manifest.get(name) for name in ("step", "sequence")}
    numbers |= {f"bytes of {name!r}": entry.get("bytes") for name, entry in files.items()}
    wrong = [name for name, value in numbers.items() if type(value) is not int or value < 0]
    wrong += [] if isinstance(manifest.get("written"), str) else ["written"]
    return ", ".join(wrong)


def _checksum(manifest: Mapping[str, Any]) -> str:
    return hashlib.sha256(json.dumps(manifest, sort_keys=True).encode()).hexdigest()
