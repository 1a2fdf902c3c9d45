"""A folder of encrypted data, as `hpctrain encrypt` writes it.

train/cat/1.jpg    each file keeps its name, which is the context of its message
encrypted-index    a message with {"format": 1, "files": {name: bytes}}, so that none is added or removed unnoticed
wrapped-key.json   see `keys.py`
"""

from __future__ import annotations

import io
import json
import os
from collections.abc import Callable, Mapping
from functools import cached_property
from pathlib import Path, PurePosixPath
from typing import Any

from hpctrain.base.small_reads import open_for_small_reads
from hpctrain.base.whole_file import write_whole
from hpctrain.errors import AuthenticationError, DataError
from hpctrain.security.cipher import EncryptingWriter, SecretKey
from hpctrain.security.keyring import Keyring
from hpctrain.security.keys import WRAPPED_KEY, KeySource, write_wrapped

INDEX = "encrypted-index"
OWN_FILES = (INDEX, WRAPPED_KEY)
FORMAT = 1

FileContent = Callable[[EncryptingWriter], object]
"""Writes the content of a file."""


def encrypted_root(path: Path) -> Path | None:
    """The encrypted folder that an absolute path is, or lies in."""
    folders = (path, *path.parents)
    return next((folder for folder in folders if any(os.path.isfile(folder / name) for name in OWN_FILES)), None)


class EncryptedFolder:
    """What `hpctrain.open_encrypted` returns: a folder whose files are decrypted as they are read.

    It keeps no file open, and can be passed to the workers of a loader. For that purpose its pickle contains its key,
    so do not save the pickle.
    """

    def __init__(self, root: Any, keyring: Keyring) -> None:
        """`root`: a Path or a RemotePath. Raises InputError."""
        self.root = root
        if isinstance(root, Path):
            keyring.source.check_outside(root)
        self._key = keyring.unlock(self._stored(WRAPPED_KEY), root / WRAPPED_KEY)

    def _stored(self, name: str) -> bytes:
        try:
            with (self.root / name).open("rb") as file:
                return bytes(file.read())
        except OSError as error:
            raise DataError(
                f"{self.root / name} cannot be read ({error.strerror or error}): expected a whole folder that "
                "`hpctrain encrypt` has written"
            ) from None

    @cached_property
    def sizes(self) -> Mapping[str, int]:
        """The size of each file after decryption, in bytes, by the file's name."""
        path = self.root / INDEX
        try:
            index = json.loads(self._key.unseal(self._stored(INDEX), ["index"], path))
            if (version := index["format"]) != FORMAT:
                raise DataError(f"{self.root} has format {version}, but this version of hpctrain reads {FORMAT}")
            sizes: dict[str, int] = {**index["files"]}
            names = os.fsencode("/".join(["", *sizes, ""]))  # one search for millions of files
            if any(wrong in names for wrong in (b"/../", b"//", b"\0")):
                raise ValueError
            if not all(type(size) is int and size >= 0 for size in sizes.values()):
                raise ValueError
        except (ValueError, LookupError, TypeError, RecursionError):
            raise DataError(f"{path} is damaged: it must list files inside its folder, with their sizes") from None
        return sizes

    @cached_property
    def names(self) -> list[str]:
        """The sorted paths of all files below the folder, such as "train/cat/1.jpg"."""
        return sorted(self.sizes)

    def open(self, name: str | os.PathLike[str]) -> io.BufferedReader:
        """Open one file of the folder for reading.

        Args:
            name: one of `names`.

        Returns:
            A binary file that can seek, and that decrypts what is read.

        Raises:
            OSError: if the folder has no such file, or the file cannot be read.
            InputError: if the encrypted file was changed, cut, replaced or removed. A change may be found only when
                that part of the file is read.
        """
        name = str(PurePosixPath(name))
        path = self.root / name
        try:
            return self._key.reader(open_for_small_reads(path), ("data", name), path)
        except FileNotFoundError:
            if name not in self.sizes:
                raise
            raise AuthenticationError(f"{path} is missing, but belongs to the encrypted data") from None


def write_folder(root: Path, files: Mapping[str, FileContent], source: KeySource) -> int:
    """Fill an empty folder, with a new key. Returns the size of the contents. Raises OSError and HpctrainError."""
    key, sizes = SecretKey.new(), {}
    write_wrapped(root, key, source)
    for name, write_content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        with (root / name).open("xb") as file:
            write_content(writer := key.writer(file.write, ("data", name)))
            sizes[name] = writer.finish()
            file.flush()
            os.fsync(file.fileno())  # the user may delete the original next
    write_whole(root / INDEX, key.seal(json.dumps({"format": FORMAT, "files": sizes}).encode(), ["index"]))
    return sum(sizes.values())
