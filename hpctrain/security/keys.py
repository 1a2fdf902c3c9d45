"""Key wrapping: the user's key encrypts only the key of a run or of a data set, so rotation rewrites one small file.

A user's key is 64 hexadecimal digits. The file `WRAPPED_KEY` lies beside what it unlocks:

    {"format": 1, "id": "9c04...", "key": "the encrypted key, in hexadecimal digits"}
"""

from __future__ import annotations

import json
import os
import re
import stat
import subprocess
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

from hpctrain.base.whole_file import write_json
from hpctrain.errors import AuthenticationError, InputError
from hpctrain.security.cipher import SecretKey, cobblestone

WRAPPED_KEY = "wrapped-key.json"
FORMAT = 1
_KEY = re.compile(r"[0-9a-fA-F]{64}")
_MOST_BYTES = 4096
_COMMAND_SECONDS = 120


@dataclass(frozen=True)
class KeySource:
    """Where the user's key comes from: the first of these that is set. `text` is the value of HPCTRAIN_KEY."""

    file: str = field(default="", repr=False)
    command: str = field(default="", repr=False)
    text: str = field(default="", repr=False)

    def __bool__(self) -> bool:
        return bool(self.file or self.command or self.text)

    def __str__(self) -> str:
        return f"the key file {self.file}" if self.file else "the key command" if self.command else "HPCTRAIN_KEY"

    @cached_property
    def key(self) -> SecretKey:
        """Raises InputError, which never shows what was read."""
        cobblestone()
        if not self:
            raise InputError(
                "a key is needed: give checkpoint.key_file or checkpoint.key_command to a run, --key-file to a "
                "command, or set HPCTRAIN_KEY_FILE, HPCTRAIN_KEY_COMMAND or HPCTRAIN_KEY"
            )
        text = (self._read() if self.file else self._run() if self.command else self.text).strip()
        if not _KEY.fullmatch(text):
            raise InputError(
                f"{self} gives no key: expected 64 hexadecimal digits in UTF-8, as `hpctrain key new FILE` writes"
            )
        if text in self.command:
            raise InputError("the key command contains the key, which other users see in `ps`: use a key file")
        return SecretKey(bytes.fromhex(text))

    def check_outside(self, folder: Path | str) -> None:
        """Raise InputError if the key file would be copied or stolen with this folder."""
        if self.file and Path(os.path.realpath(self.file)).is_relative_to(os.path.realpath(folder)):
            raise InputError(f"{self} lies in {folder}, with what it protects: move it elsewhere")

    def _read(self) -> str:
        try:
            with open(self.file, "rb") as file:
                if (mode := os.fstat(file.fileno()).st_mode) & 0o066:
                    raise InputError(f"others can read or write {self} ({stat.filemode(mode)}): chmod 600 it")
                return file.read(_MOST_BYTES).decode("utf-8-sig", "replace")  # an error would show a byte of it
        except OSError as error:
            if _KEY.search(self.file):
                raise InputError("the name of a key file is expected, but this looks like a key itself") from None
            raise InputError(f"{self} cannot be read: {error.strerror}") from None

    def _run(self) -> str:
        try:
            done = subprocess.run(
                self.command, shell=True, stdin=subprocess.DEVNULL, capture_output=True, timeout=_COMMAND_SECONDS
            )
        except subprocess.TimeoutExpired:
            raise InputError(f"{self} has not ended within {_COMMAND_SECONDS} s: it must ask no question") from None
        if done.returncode:
            raise InputError(f"{self} ended with code {done.returncode}: run it in a shell to see its messages")
        return done.stdout.decode("utf-8-sig", "replace")


def write_wrapped(folder: Path, key: SecretKey, source: KeySource) -> None:
    """Write or replace the file of this folder, atomically. Raises HpctrainError."""
    source.check_outside(folder)
    wrapped = source.key.seal(key.secret, ("key", key.id)).hex()
    write_json(folder / WRAPPED_KEY, {"format": FORMAT, "id": key.id, "key": wrapped})


def read_wrapped(folder: Path, source: KeySource) -> SecretKey | None:
    """The key of this folder; None if it has no such file. Raises InputError."""
    path = folder / WRAPPED_KEY
    if not os.path.isfile(path):
        return None
    source.check_outside(folder)
    try:
        with path.open("rb") as file:
            return unwrap(file.read(_MOST_BYTES), source, path)
    except OSError as error:
        raise InputError(f"{path} cannot be read: {error.strerror}") from None


def unwrap(content: bytes, source: KeySource, path: object) -> SecretKey:
    """The key in such a file. Raises InputError."""
    try:
        fields = json.loads(content)
        if fields["format"] != FORMAT:
            raise InputError(f"{path} has format {fields['format']!r}, but this version of hpctrain reads {FORMAT}")
        identity, wrapped = str(fields["id"]), bytes.fromhex(fields["key"])
    except (ValueError, LookupError, TypeError, RecursionError):
        raise InputError(f"{path} is damaged: nothing beside it can be decrypted without a copy of it") from None
    try:
        return SecretKey(source.key.unseal(wrapped, ("key", identity), path), identity)
    except AuthenticationError:
        raise InputError(f"wrong key: {source} does not unlock {path}, unless that file was changed") from None
    except InputError as error:
        raise InputError(f"{str(path).rpartition('/')[0] or '.'} is encrypted, and {error}") from None
