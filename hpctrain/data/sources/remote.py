"""Files at URLs, read with fsspec: the part of pathlib's interface that sources use, and reads of single byte
ranges.
"""

from __future__ import annotations

import io
import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import PurePosixPath
from typing import Any, Literal, TypeVar

import numpy as np

from hpctrain.base.url import without_credentials
from hpctrain.data.sources.file_system import NO_RANGES, StoreClient
from hpctrain.data.sources.retries import Retries
from hpctrain.data.sources.s3_ranges import REPLACED, fetch_ranges, is_s3
from hpctrain.data.sources.transient import CutShortError, as_transient

T = TypeVar("T")

_AHEAD_BYTES = 16 * 2**10  # additional bytes of each request, because headers are read in small pieces
_BUFFER_BYTES = 8 * 2**10  # from Python 3.14 the default is 128 KiB, which each small read would fetch
_GAP_BYTES = 64 * 2**10  # ranges closer than this are read together: a request costs more than these bytes
_MOST_BYTES = 64 * 2**20  # maximum size of a request, so that several run in parallel


@dataclass(frozen=True)
class RemotePath:
    """A file or folder of an fsspec file system.

    Its methods repeat requests after transient errors, and then raise StoreUnavailableError. For other errors they
    raise OSError. No message contains credentials.

    Attributes:
        store: its `StoreClient`.
        path: as the file system names it.
        shown: its URL without credentials.
        sizes: of the files of this system by path, as far as they are known.
        etags: the same for objects in S3, as they were first seen. A read fails if the object has another one.
    """

    store: Any = field(compare=False, repr=False)
    path: str = field(repr=False)
    shown: str
    sizes: dict[str, int] = field(default_factory=dict, compare=False, repr=False)
    etags: dict[str, str] = field(default_factory=dict, compare=False, repr=False)

    @classmethod
    def at(cls, url: str) -> RemotePath:
        """The file or folder at a URL.

        Raises EnvironmentProblem if a package is missing, and OSError for an unknown protocol.
        """
        client = StoreClient(url, Retries.current())
        return cls(client, client.path, without_credentials(url))

    @property
    def system(self) -> Any:
        """The file system, which is another one after a failed request."""
        return self.store.system

    def __str__(self) -> str:
        return self.shown

    def __truediv__(self, relative: str) -> RemotePath:
        head, chained, rest = self.shown.partition("::")
        separator = "" if not self.path or self.path.endswith("/") else "/"
        shown = f"{head}{'' if head.endswith('/') else '/'}{relative}{chained}{rest}"
        return replace(self, path=f"{self.path}{separator}{relative}", shown=shown)

    @property
    def name(self) -> str:
        """The last part of the path."""
        return PurePosixPath(self.path.partition("?")[0]).name

    @property
    def stem(self) -> str:
        """The name without its extension."""
        return PurePosixPath(self.name).stem

    @property
    def suffix(self) -> str:
        """The extension of the name, including the dot."""
        return PurePosixPath(self.name).suffix

    @property
    def parent(self) -> RemotePath:
        """The parent folder."""
        head, chained, rest = self.shown.partition("::")
        return replace(self, path=self.path.rpartition("/")[0], shown=f"{head.rpartition('/')[0]}{chained}{rest}")

    def relative_to(self, root: RemotePath) -> PurePosixPath:
        """The path below a folder above it."""
        return PurePosixPath(self.path.removeprefix(root.path).lstrip("/"))

    def exists(self) -> bool:
        """Whether this file or folder exists."""
        return self._kind() is not None

    def is_file(self) -> bool:
        """Whether it is a file."""
        return self._kind() == "file"

    def is_dir(self) -> bool:
        """Whether it is a folder. HTTP has no folders."""
        return self._kind() == "directory"

    def num_bytes(self) -> int:
        """The size of a file."""
        if self.path not in self.sizes:
            self._note(self.path, self.request(lambda: self.system.info(self.path)))
        if self.path not in self.sizes:
            raise OSError("its server does not report its size")
        return self.sizes[self.path]

    def etag(self) -> str:
        """The ETag that an object in S3 had when it was first seen; empty for other stores."""
        if self.path not in self.etags and self._is_in_s3:
            self._note(self.path, self.request(lambda: self.system.info(self.path)))
        return self.etags.get(self.path, "")

    def details(self) -> dict[str, Any]:
        """What the store says about a file: its size, and perhaps a time or a checksum."""
        return {**self.request(lambda: self.system.info(self.path)), "size": self.num_bytes()}

    def details_below(self, hidden: tuple[str, ...] = (".", "_")) -> dict[str, dict[str, Any]]:
        """What the listing of a folder says about each of its `files`, by path."""
        return dict(self._find(hidden))

    def files(self, hidden: tuple[str, ...] = (".", "_")) -> list[RemotePath]:
        """All files in a folder and its subfolders, in the order in which pathlib sorts them.

        A folder whose name begins with one of `hidden` may be listed in place of its files.
        """
        entries = self.details_below(hidden)
        found = [self / str(replace(self, path=path).relative_to(self)) for path in entries]
        for file, entry in zip(found, entries.values(), strict=True):
            self._note(file.path, entry)
        return sorted(found, key=lambda file: file.relative_to(self).parts)

    def iterdir(self) -> list[RemotePath]:
        """The contents of a folder."""
        found = self.request(lambda: self.system.ls(self.path, detail=False))
        return [self / replace(self, path=str(path)).name for path in found]

    def open(self, mode: Literal["rb"] = "rb", ahead_bytes: int = _AHEAD_BYTES) -> io.BufferedReader:
        """The file, readable from any position; each request fetches this many additional bytes."""
        return io.BufferedReader(_RemoteFile(self, ahead_bytes), _BUFFER_BYTES)

    def read(self) -> np.ndarray:
        """The whole file, (n,) uint8."""
        if self.etag():
            length = self.num_bytes()
            bounds = [(start, min(start + _MOST_BYTES, length)) for start in range(0, length, _MOST_BYTES)]
            return np.frombuffer(b"".join(self._ranges(bounds)), np.uint8)
        if self.system.async_impl:  # one request
            return np.frombuffer(self.request(self._whole), np.uint8)
        content = np.empty(self.num_bytes(), np.uint8)
        with self.open() as file:
            file.readinto(content.data)
        return content

    def read_rows(self, starts: np.ndarray, num_bytes: int) -> np.ndarray:
        """(n, num_bytes) uint8 from each of these n positions, in any order. Fetches little else."""
        rows = np.empty((len(starts), num_bytes), np.uint8)
        order = np.argsort(starts, kind="stable")
        ascending = starts[order]
        is_far = np.diff(ascending) > num_bytes + _GAP_BYTES
        cuts = np.flatnonzero(is_far | (np.diff(ascending // _MOST_BYTES) > 0)) + 1
        runs = [run for run in np.split(order, cuts) if len(run)]
        bounds = [(int(starts[run[0]]), int(starts[run[-1]]) + num_bytes) for run in runs]
        for run, (start, _), content in zip(runs, bounds, self._ranges(bounds), strict=True):
            windows = np.lib.stride_tricks.sliding_window_view(np.frombuffer(content, np.uint8), num_bytes)
            rows[run] = windows[starts[run] - start]
        return rows

    def request(self, call: Callable[[], T], progress: Callable[[], int] = lambda: 0) -> T:
        """The result of a call of the file system; see `Retries.run`."""
        client: StoreClient = self.store
        return client.request(call, self.shown, progress)

    def _list(self, folder: str) -> Any:
        return self.request(lambda: self.system.ls(folder, detail=True))

    def _whole(self) -> bytes:
        content: bytes = self.system.cat_file(self.path)
        # Without Content-Length, a client cannot tell the end of a file from that of the connection.
        if len(content) < self.sizes.get(self.path, 0):
            raise CutShortError
        return content

    def _ranges(self, bounds: list[tuple[int, int]]) -> Iterator[bytes]:
        if not bounds:
            return
        if (stop := bounds[-1][1]) > self.num_bytes():
            raise OSError(f"it has {self.num_bytes():,} bytes, but {stop:,} are needed")
        if self.system.async_impl:
            contents: dict[tuple[int, int], bytes] = {}
            etag = self.etag()
            self.request(lambda: self._fetch_missing(bounds, etag, contents), lambda: len(contents))
            yield from (contents[bound] for bound in bounds)
        else:
            with self.open() as file:
                for start, stop in bounds:
                    file.seek(start)
                    yield file.read(stop - start)

    def _fetch_missing(self, bounds: list[tuple[int, int]], etag: str, contents: dict[tuple[int, int], bytes]) -> None:
        """Add the ranges that `contents` lacks, with parallel requests; raises the gravest of their errors."""
        missing = [bound for bound in bounds if bound not in contents]
        if etag:
            answers = fetch_ranges(self.system, self.path, etag, missing)
        else:
            starts, stops = [start for start, _ in missing], [stop for _, stop in missing]
            answers = self.system.cat_ranges([self.path] * len(missing), starts, stops)  # returns its exceptions
        errors: list[BaseException] = []
        for (start, stop), answer in zip(missing, answers, strict=True):
            if isinstance(answer, BaseException):
                errors.append(answer)
            elif len(answer) == stop - start:
                contents[start, stop] = answer
            else:
                errors.append(CutShortError() if len(answer) < stop - start else OSError(NO_RANGES))
        if errors:
            raise max(errors, key=_seconds_until_gone)

    def _find(self, hidden: tuple[str, ...]) -> Iterator[tuple[str, dict[str, Any]]]:
        """The path and fsspec's details of each file below this folder."""
        from fsspec import AbstractFileSystem
        from fsspec.asyn import AsyncFileSystem

        kind = type(self.system)
        if getattr(kind, "_find", kind.find) not in (AbstractFileSystem.find, AsyncFileSystem._find):
            yield from self.request(lambda: self.system.find(self.path, detail=True)).items()  # one flat listing
            return
        folders = [self.path]  # fsspec's own walk silently omits a folder whose listing fails
        while folders:
            folder = folders.pop()
            for entry in self._list(folder):
                path = entry["name"].rstrip("/")
                if entry["type"] != "directory":
                    yield path, entry
                elif path == folder.rstrip("/"):
                    continue
                elif PurePosixPath(path).name.startswith(hidden):
                    yield path, entry
                else:
                    folders.append(path)

    def _note(self, path: str, details: dict[str, Any]) -> None:
        if details.get("size") is not None and details["type"] == "file" and not details.get("islink"):
            self.sizes[path] = int(details["size"])
            if self._is_in_s3:
                self.etags.setdefault(path, details.get("ETag") or "")

    @property
    def _is_in_s3(self) -> bool:
        return is_s3(self.system)

    def _kind(self) -> str | None:
        """ "file" or "directory"; None if there is nothing."""
        try:
            details = self.request(lambda: self.system.info(self.path))
        except FileNotFoundError:
            return None
        self._note(self.path, details)
        return str(details["type"])


class _RemoteFile(io.RawIOBase):
    """An fsspec file with the errors of `RemotePath`, which never returns fewer bytes than there are."""

    def __init__(self, place: RemotePath, ahead_bytes: int) -> None:
        self._file: Any = None  # opened by the first read, and again after an error, which may have spoilt its cache
        self._place, self._ahead_bytes = place, ahead_bytes
        self._num_bytes, self._position = place.num_bytes(), 0
        self._etag = place.etag()

    def readable(self) -> bool:
        """True."""
        return True

    def seekable(self) -> bool:
        """True."""
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Go to a position; return it."""
        position = offset + {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._num_bytes}[whence]
        if position < 0:
            raise OSError("a position before the start of the file is needed")
        self._position = position
        return position

    def tell(self) -> int:
        """The position."""
        return self._position

    def readinto(self, buffer: Any) -> int:
        """Fill the buffer as far as the file has data; return the number of bytes."""
        memory = memoryview(buffer).cast("B")
        expected = max(min(len(memory), self._num_bytes - self._position), 0)
        if expected:
            memory[:expected] = self._place.request(lambda: self._read(expected))
            self._position += expected
        return expected

    def close(self) -> None:
        """Close the file."""
        self._forget()
        super().close()

    def _read(self, num_bytes: int) -> bytes:
        try:
            if self._file is None:
                system = self._place.system
                # The default cache of HTTP joins answers without a look at their lengths.
                cache = {"cache_type": "readahead"} if system.async_impl else {}
                self._file = system.open(self._place.path, "rb", block_size=self._ahead_bytes, **cache)
                # s3fs sends the ETag that it finds now with each read, but that may be of a new object already.
                if self._etag and self._file.details.get("ETag", "").strip('"') != self._etag.strip('"'):
                    raise OSError(REPLACED)
            self._file.seek(self._position)
            content: bytes = self._file.read(num_bytes)
            if len(content) != num_bytes:
                raise CutShortError if len(content) < num_bytes else OSError(NO_RANGES)
        except Exception:
            self._forget()
            raise
        return content

    def _forget(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            with suppress(Exception):  # nothing was written
                file.close()


def _seconds_until_gone(error: BaseException) -> float:
    transient = as_transient(error, has_answered=True)
    return transient.retry_after if transient else float("inf")
