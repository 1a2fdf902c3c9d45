"""`BackupStore`: the files in the folder or at the fsspec URL that `checkpoint.backup` names."""

from __future__ import annotations

import hashlib
import os
import shutil
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import Any, BinaryIO, TypeVar

from hpctrain.base.fresh_files import afresh
from hpctrain.base.url import is_url, without_credentials
from hpctrain.base.whole_file import whole_file
from hpctrain.data.sources.file_system import StoreClient
from hpctrain.data.sources.retries import Retries
from hpctrain.errors import CheckpointError, StoreUnavailableError
from hpctrain.security.access import Access

T = TypeVar("T")

_CHUNK_BYTES = 8 * 2**20
_RETRIES = 4
_OBJECT_STORES = ("s3", "s3a", "gs", "gcs", "az", "abfs", "oss")  # `makedirs` would create a misspelt bucket


class BackupStore:
    """Paths are relative to the place. A folder needs no fsspec.

    Methods raise StoreUnavailableError if transient errors last, and OSError for others, without credentials; and
    EnvironmentProblem if the client of the store is not installed.

    Attributes:
        shown: the place without credentials.
        active_at: the monotonic time at which the last request or chunk began.
    """

    def __init__(
        self, place: str, is_cancelled: Callable[[], bool] = lambda: False, access: Access | None = None
    ) -> None:
        """`access`: to what is written, if the place is a folder."""
        self._access = Access() if access is None else access
        self._place, self._is_cancelled = place, is_cancelled
        self.shown = without_credentials(place).rstrip("/")
        self.active_at = time.monotonic()
        self._retries = Retries(_RETRIES, is_asked_to_stop=is_cancelled, limit_name="the number of retries")
        self._client: StoreClient | None = None
        self._root = place

    @property
    def _system(self) -> Any:
        """The fsspec file system; None for a folder."""
        return self._client.system if self._client else None

    def names(self, folder: str) -> list[str]:
        """The files and folders in a folder, sorted; none if it does not exist."""

        def listed(path: str) -> list[str]:
            entries = self._system.ls(path, detail=False) if self._system else os.listdir(path)
            return sorted(entry.rstrip("/").rpartition("/")[2] for entry in entries if entry.rstrip("/") != path)

        try:
            return self._request(listed, folder)
        except FileNotFoundError:
            return []

    def read(self, file: str) -> bytes:
        """The content of a small file."""

        def content(path: str) -> bytes:
            with self._open(path) as source:
                return source.read()

        return self._request(content, file)

    def download(self, file: str, target: Path | None) -> str:
        """Returns the SHA-256 of the file, which is all that happens without a `target`."""

        def fetch(path: str) -> str:
            with self._open(path) as source:
                if target is None:
                    return self._copy(source, None)
                with whole_file(target) as opened:
                    return self._copy(source, opened)

        return self._request(fetch, file)

    def upload(self, source: BinaryIO, file: str) -> str:
        """Write a file and read it back. Returns its SHA-256; raises CheckpointError if other bytes come back."""

        def send(path: str) -> str:
            if self._access.limits and (not self._system or "file" in self._system.protocol):
                self._access.make_folder(Path(path).parent)
            source.seek(0)
            with self._create(path) as target:
                if not self._system:
                    self._access.restrict(target.fileno())
                elif "file" in self._system.protocol:
                    self._access.restrict(Path(path))
                return self._copy(source, target)

        sha256 = self._request(send, file)
        if self.download(file, None) != sha256:
            raise CheckpointError(f"{self.shown}/{file} differs from what was written")
        return sha256

    def touch(self, file: str) -> None:
        """Renew the time of a file in a folder, if that is permitted. Other stores cannot, without a new upload."""
        if not self._system or "file" in self._system.protocol:
            with suppress(OSError):
                os.utime(f"{self._root}/{file}")

    def remove(self, folder: str) -> None:
        """With its content."""

        def delete(path: str) -> None:
            if self._system:
                self._system.rm(path, recursive=True)
            else:
                shutil.rmtree(path)

        with suppress(FileNotFoundError):
            self._request(delete, folder)

    def _request(self, call: Callable[[str], T], relative: str) -> T:
        def attempt() -> T:
            self._go_on()
            if self._system:
                self._system.invalidate_cache()  # of listings, which other processes outdate
            return call(f"{self._root.rstrip('/')}/{relative}".rstrip("/"))

        if not is_url(self._place):
            afresh(Path(self._root, relative))
            return self._retries.run(attempt, self.shown)
        if self._client is None:
            self._client = StoreClient(self._place, self._retries)
            self._root = self._client.path
        return self._client.request(attempt, self.shown)

    def _open(self, path: str) -> BinaryIO:
        return self._system.open(path, "rb") if self._system else open(path, "rb")

    def _create(self, path: str) -> AbstractContextManager[BinaryIO]:
        if not self._system:
            Path(path).parent.mkdir(parents=True, exist_ok=True)
            return whole_file(Path(path))
        if self._place.rpartition("::")[2].partition("://")[0] not in _OBJECT_STORES:
            self._system.makedirs(path.rpartition("/")[0], exist_ok=True)
        opened: BinaryIO = self._system.open(path, "wb")
        return opened

    def _copy(self, source: BinaryIO, target: BinaryIO | None) -> str:
        digest = hashlib.sha256()
        while chunk := source.read(_CHUNK_BYTES):
            digest.update(chunk)
            if target is not None:
                target.write(chunk)
            self._go_on()
        return digest.hexdigest()

    def _go_on(self) -> None:
        if self._is_cancelled():
            raise StoreUnavailableError("the run has ended")
        self.active_at = time.monotonic()
