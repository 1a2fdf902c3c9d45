"""Paths in a folder of `hpctrain encrypt`. Sources read them as they read URLs: by ranges, without a mapping."""

from __future__ import annotations

import io
import os
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

import numpy as np

from hpctrain.base.url import is_url
from hpctrain.data.sources.remote import RemotePath
from hpctrain.layout.rank_group import RankGroup
from hpctrain.security.cipher import MAGIC
from hpctrain.security.data_folder import INDEX, EncryptedFolder, encrypted_root
from hpctrain.security.keyring import Keyring


class EncryptedPath(RemotePath):
    """`store` is an `EncryptedFolder`, and `path` a name in it."""

    def __reduce__(self) -> tuple[Any, ...]:
        return EncryptedPath, (self.store, self.path, self.shown)

    def num_bytes(self) -> int:
        """Of the decrypted file."""
        if self.path in self.sizes:  # from the catalog, so that this rank need not read the index
            return self.sizes[self.path]
        if not self.is_file():
            raise FileNotFoundError(f"{self} is not among the encrypted files")
        return int(self.store.sizes[self.path])

    def iterdir(self) -> list[RemotePath]:
        """The contents of a folder."""
        names = {name.removeprefix(self.path).lstrip("/").partition("/")[0] for name in self._below()}
        return [self / name for name in sorted(names)]

    def open(self, mode: Literal["rb"] = "rb", ahead_bytes: int = 0) -> io.BufferedReader:
        """The decrypted file."""
        folder: EncryptedFolder = self.store
        return folder.open(self.path)

    def read(self) -> np.ndarray:
        """The whole file, (n,) uint8."""
        with self.open() as file:
            size = file.seek(0, os.SEEK_END)
            file.seek(0)
            return np.frombuffer(file.read(size), np.uint8)

    def _ranges(self, bounds: list[tuple[int, int]]) -> Iterator[bytes]:
        with self.open() as file:
            for start, stop in bounds:
                file.seek(start)
                yield file.read(stop - start)

    @property
    def _is_in_s3(self) -> bool:
        """Only the stored file may be. Decryption notices if that is replaced."""
        return False

    def _below(self) -> list[str]:
        names: list[str] = self.store.names
        first, end = (bisect_left(names, self.path + next_character) for next_character in "/0")
        return names[first:end] if self.path else names

    def _find(self, hidden: tuple[str, ...]) -> Iterator[tuple[str, dict[str, Any]]]:
        return ((name, {"type": "file", "size": self.store.sizes[name]}) for name in self._below())

    def _kind(self) -> str | None:
        if not self.path:
            return "directory"
        return "file" if self.path in self.store.sizes else "directory" if self._below() else None


def encrypted_path(path: str) -> EncryptedPath | None:
    """None if it is not in an encrypted folder; a store is only asked by a job with a key. Raises InputError."""
    keyring = Keyring.current()
    if is_url(path):
        return _in_store(path, keyring) if (keyring.source or keyring.data_keys) and "?" not in path else None
    real = Path(os.path.realpath(os.path.expanduser(path))) if path and "\0" not in path else None
    if real and (root := encrypted_root(real)):
        return EncryptedPath(EncryptedFolder(root, keyring), "/".join(real.relative_to(root).parts), str(Path(path)))
    return None


def _in_store(url: str, keyring: Keyring) -> EncryptedPath | None:
    with suppress(OSError):  # a user may not be allowed to see the folders above the data
        place = RemotePath.at(url.rstrip("/"))
        root = place.parent if place.is_file() else place
        while not root.path.endswith(":/"):  # the paths of HTTP begin with the protocol
            if (root / INDEX).is_file():
                with (root / INDEX).open() as file:  # some servers answer every request with a page
                    if file.read(len(MAGIC)) == MAGIC:
                        name = "/".join(place.relative_to(root).parts)
                        return EncryptedPath(EncryptedFolder(root, keyring), name, place.shown)
            if "/" not in root.path:
                break
            root = root.parent
    return None


def share_data_keys(paths: Iterable[str], ranks: RankGroup) -> None:
    """Only rank 0 needs the user's key, and a key command runs once. All ranks, before they open these paths."""
    keyring = Keyring.current()
    ranks.each(lambda: None if ranks.rank else [*map(encrypted_path, paths)])
    keyring.data_keys.update(ranks.gather({} if ranks.rank else keyring.data_keys)[0])
