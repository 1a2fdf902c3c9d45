"""The manifest of a checkpoint: a list of its files, with sizes and checksums, and its place in the run.

    step-00000100/
      model.safetensors  optimizer.safetensors   arrays; or several files of each kind, see `snapshot`
      rank-0003.safetensors                      state of a single rank, for some strategies
      state.json                                 plain numbers and strings
      manifest.json

There is no pickle, so loading a checkpoint cannot run code. `manifest.json` is written last, so a checkpoint without
one is incomplete. It contains:

    format         version of this layout
    step           training steps done
    sequence       number of the checkpoint in its run directory, in order of writing, from 1
    bytes          of all other files together
    head_checksum  SHA-256 of the above, the head. It is the first line, and enough to order and prune checkpoints
    written        time of day, UTC
    hpctrain       version that wrote it
    files          for each file its size and its SHA-256
    arrays, cuts   the dtype and shape of each array, and the positions and files of its parts: see `cuts`
    checksum       SHA-256 of all of the above, to distinguish a damaged manifest from a damaged file

Format 4 is that of encrypted checkpoints. Each other file is one message of `security/cipher.py`, whose tags replace
its SHA-256. Before `checksum`, the manifest has:

    save            a random name of this save. With step and file name, it is the context of each message
    authentication  an empty message, whose context is the SHA-256 of all fields above

Formats 5 and 6 are 3 and 4 for a checkpoint with a `frozen_base`, whose files alone are not the whole model.
Formats 7 and 8 are 3 and 4 with arrays of complex128, each number as two of float64, with or without a frozen base.
"""

from __future__ import annotations

import hashlib
import json
import math
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Final

from hpctrain.checkpoint.storage import Storage
from hpctrain.errors import AuthenticationError, CheckpointError
from hpctrain.migrations.manifest import FORMATS_WITH_HEAD, READ_FORMATS
from hpctrain.security.cipher import Context, SecretKey
from hpctrain.security.keys import WRAPPED_KEY
from hpctrain.version import __version__

NAME = "manifest.json"
STATE = "state.json"
FORMAT = 3
ENCRYPTED_FORMAT = 4
FROZEN_BASE: Final = "frozen_base"  # three fields of `CheckpointState`
LIBRARY_FOLDERS: Final = "library_folders"
LIBRARY_CHECKSUMS: Final = "library_checksums"

_WITH_BASE = {FORMAT: 5, ENCRYPTED_FORMAT: 6}
_WITH_COMPLEX128 = {FORMAT: 7, ENCRYPTED_FORMAT: 8}
_ENCRYPTED = (ENCRYPTED_FORMAT, _WITH_BASE[ENCRYPTED_FORMAT], _WITH_COMPLEX128[ENCRYPTED_FORMAT])
_HEAD = ("format", "step", "sequence", "bytes", "head_checksum")
_MOST_HEAD_BYTES = 256
_END = b"\n}"  # occurs nowhere else in a manifest


def name_of(step: int) -> str:
    """The name of a checkpoint in its storage."""
    return f"step-{step:08d}"


def step_of(name: str) -> str:
    """The step in the name of a checkpoint, for messages; the name if it has none."""
    return match[1] if (match := re.search(r"step-0*(\d+)", name)) else name


def file_context(step: int, save: str, file: str) -> Context:
    """That of an encrypted file."""
    return "checkpoint", step, save, file


def build(
    step: int,
    sequence: int,
    files: Mapping[str, Mapping[str, Any]],
    key: SecretKey | None = None,
    save: str = "",
    *,
    has_base: bool = False,
) -> dict[str, Any]:
    """The manifest of these files, each with its "bytes", its "sha256", and as "parts" its `cuts.describe_file`.

    Raises CheckpointError if their parts do not fit together.
    """
    from hpctrain.checkpoint import cuts  # with NumPy, which `--help` must not wait for

    version, listed = (ENCRYPTED_FORMAT, ["bytes"]) if key else (FORMAT, ["bytes", "sha256"])
    arrays = cuts.merge({file: entry["parts"] for file, entry in files.items() if "parts" in entry})
    if any(cut["dtype"] == "complex128" for cut in arrays["cuts"]):
        version = _WITH_COMPLEX128[version]
    elif has_base:
        version = _WITH_BASE[version]
    head = {"format": version, "step": step, "sequence": sequence, "bytes": sum(files[file]["bytes"] for file in files)}
    manifest: dict[str, Any] = {
        **head,
        "head_checksum": _checksum(head),
        "written": datetime.now(UTC).isoformat(timespec="seconds"),
        "hpctrain": __version__,
        "files": {file: {field: files[file][field] for field in listed} for file in sorted(files)},
        **arrays,
    }
    if key:
        manifest["save"] = save
        manifest["authentication"] = key.seal(b"", ("manifest", _checksum(manifest))).hex()
    return {**manifest, "checksum": _checksum(manifest)}


def encode(manifest: Mapping[str, Any]) -> bytes:
    """The content of its file: JSON, with a line for the head and one for each other field."""
    lines = [{key: manifest[key] for key in _HEAD}, *({key: manifest[key]} for key in manifest if key not in _HEAD)]
    return b"{" + ",\n".join(json.dumps(line, separators=(",", ":"))[1:-1] for line in lines).encode() + _END


def load(storage: Storage, name: str) -> dict[str, Any]:
    """The manifest of a checkpoint, after a check that it is undamaged.

    Raises CheckpointError if it is missing, damaged, or in a format unknown to this version.
    """
    location = storage.location(name)
    try:
        manifest = _load_json(storage, name, NAME)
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
            f"formats 1 to {READ_FORMATS[-1]}"
        )
    if manifest.pop("checksum", None) != _checksum(manifest):
        raise CheckpointError(f"{location}: {NAME} is damaged: its checksum does not match its content")
    if wrong := _malformed(manifest):
        raise CheckpointError(f"{location}: {NAME} is damaged: it has no valid {wrong}")
    return manifest


def digest(manifest: Mapping[str, Any]) -> str:
    """A text that differs between checkpoints with other content. It needs no key, and outlasts a move or a restore."""
    return _checksum({field: manifest.get(field) for field in ("step", "files", "save")})[:16]


def authenticate(storage: Storage, name: str, manifest: Mapping[str, Any]) -> None:
    """Raise AuthenticationError unless it was written with the key of the storage, or neither has a key."""
    location, fields = storage.location(name), dict(manifest)
    if storage.key is None:
        if manifest["format"] in _ENCRYPTED:
            raise AuthenticationError(f"{location} is encrypted, and needs the {WRAPPED_KEY} of its run beside it")
        return
    if manifest["format"] not in _ENCRYPTED:
        raise AuthenticationError(f"{location} is not encrypted, but its run is: the run has not written it")
    try:
        message = bytes.fromhex(fields.pop("authentication"))
    except (KeyError, TypeError, ValueError):
        raise AuthenticationError(f"{location}: {NAME} has no valid authentication") from None
    storage.key.unseal(message, ("manifest", _checksum(fields)), f"{location}: {NAME}")
    if step_of(name) not in (name, str(manifest["step"])):
        raise AuthenticationError(f"{location}: {NAME} is that of step {manifest['step']}, which was put in its place")


def _load_json(storage: Storage, name: str, file: str) -> Any:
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
        if sizes[file] != entry["bytes"]:  # NFS may list the size that it had while another node wrote it
            with suppress(OSError), storage.open(name, file) as opened:
                sizes[file] = opened.seek(0, os.SEEK_END)
        if sizes[file] != entry["bytes"]:
            raise CheckpointError(f"{location}: {file} is damaged: it has {sizes[file]:,} bytes of {entry['bytes']:,}")


def is_complete(storage: Storage, name: str) -> bool:
    """Whether no file of a checkpoint is missing or cut short. The manifest is only loaded if its head leaves doubt."""
    try:
        head, sizes = _head(storage, name), _sizes(storage, name)
        if not head or head["bytes"] + head["own_bytes"] != sum(sizes.values()):
            check_sizes(storage, name, load(storage, name))
    except CheckpointError:
        return False
    return True


def newest_first(storage: Storage) -> list[str]:
    """The names of all checkpoints, from the one written last: the highest step, unless a run went back."""
    names = storage.names()
    if storage.heads:
        for pruned in storage.heads.keys() - names:
            del storage.heads[pruned]
    return sorted(names, key=lambda name: (_sequence(storage, name), name), reverse=True)


def next_sequence(storage: Storage) -> int:
    """The place of the next checkpoint in the order of writing."""
    sequences = (_sequence(storage, name) for name in storage.names())
    return 1 + max((int(sequence) for sequence in sequences if sequence < math.inf), default=0)


def _sequence(storage: Storage, name: str) -> float:
    """Position of a checkpoint in the order of writing; an unreadable one may be the newest, and is listed first."""
    try:
        return int((_head(storage, name) or load(storage, name))["sequence"])
    except CheckpointError:
        return math.inf


def _head(storage: Storage, name: str) -> dict[str, Any] | None:
    """The head of a manifest; None if the format is another, the head is damaged, or the file lacks its end."""
    if storage.heads is None:
        return _read_head(storage, name)
    head = storage.heads[name] = storage.heads.get(name) or _read_head(storage, name)
    return head


def _read_head(storage: Storage, name: str) -> dict[str, Any] | None:
    """With the size of the manifest, as "own_bytes"."""
    try:
        with storage.open(name, NAME) as opened:
            head: dict[str, Any] = json.loads(opened.read(_MOST_HEAD_BYTES).partition(b",\n")[0] + b"}")
            own_bytes = opened.seek(-len(_END), os.SEEK_END) + len(_END)
            is_whole = opened.read() == _END and tuple(head) == _HEAD and head["format"] in FORMATS_WITH_HEAD
    except (OSError, ValueError):
        return None
    is_valid = is_whole and head.pop("head_checksum") == _checksum(head) and all(map(_is_count, head.values()))
    return {**head, "own_bytes": own_bytes} if is_valid else None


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
    wrong = [name for name, value in numbers.items() if not _is_count(value)]
    wrong += [] if isinstance(manifest.get("written"), str) else ["written"]
    return ", ".join(wrong)


def _is_count(value: object) -> bool:
    return type(value) is int and value >= 0


def _checksum(manifest: Mapping[str, Any]) -> str:
    return hashlib.sha256(json.dumps(manifest, sort_keys=True).encode()).hexdigest()
