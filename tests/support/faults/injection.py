"""`Injector`: stands between a rank and the file system, keeps a journal, and makes one operation fail."""

from __future__ import annotations

import builtins
import errno
import io
import json
import os
import re
import signal
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

KILLS = ("rank", "launcher", "everything")
ERRORS = ("ENOSPC", "EIO")


@dataclass(frozen=True)
class Fault:
    """What happens at which moment.

    Attributes:
        kind: who is killed, or the error.
        rank, operation, number: at which call, counted from 1.
        part: of a write that is done before; a kill comes after another operation if it is above one half.
        lasts: whether all later operations of this name fail too.
    """

    kind: str
    rank: int
    operation: str
    number: int
    part: float
    lasts: bool


class Injector:
    """For the files below `root`. An fsync is only noted: the harness tears what was not synced."""

    def __init__(self, root: Path, rank: int, fault: Fault | None) -> None:
        self._root, self._rank, self._launcher = root, rank, os.getppid()
        self._fault = fault if fault and fault.rank == rank else None
        self._journal = os.open(root / "journal", os.O_WRONLY | os.O_APPEND)
        self._calls: Counter[str] = Counter()
        self._open_file = io.open

    def note(self, *event: object) -> None:
        os.write(self._journal, json.dumps(event).encode() + b"\n")

    def install(self) -> None:
        """For the rest of this process."""
        builtins.open = io.open = self._open
        os.fsync = self._fsync
        for name in ("mkdir", "rename", "replace", "unlink", "rmdir"):
            setattr(os, name, partial(self._change, getattr(os, name)))

    def _place(self, path: Any) -> str:
        places = {"run/checkpoints": "checkpoint", "run/.lock": "", "run": "report", "memory": "snapshot"}
        return next((name for folder, name in places.items() if str(path).startswith(f"{self._root}/{folder}")), "")

    def attempt(self, name: str, path: Any, call: Callable[[], Any], tear: Callable[[float], Any] | None = None) -> Any:
        """The result of `call`, unless this is the moment."""
        if not (place := self._place(path)):
            return call()
        fault, operation = self._fault, f"{place} {name}"
        number = self._calls[operation] = self._calls[operation] + 1
        self.note("call", self._rank, operation)
        if not fault or operation != fault.operation or number < fault.number:
            return call()
        if number > fault.number and not fault.lasts:
            return call()
        self.note("fired")
        try:
            if tear:
                tear(fault.part)
            elif fault.kind in KILLS and fault.part > 0.5:
                call()
        finally:
            self._kill(fault.kind)
        code = getattr(errno, fault.kind)
        raise OSError(code, os.strerror(code), str(path))

    def _kill(self, kind: str) -> None:
        if kind in ("launcher", "everything") and os.getppid() == self._launcher:
            os.kill(self._launcher, signal.SIGKILL)
        if kind in ("rank", "everything"):
            os.kill(os.getpid(), signal.SIGKILL)
        while kind in KILLS:  # ranks end with their launcher
            signal.pause()

    def _open(self, path: Any, mode: str = "r", *more: Any, **options: Any) -> Any:
        if mode not in ("wb", "xb", "r+b") or not self._place(path):
            return self._open_file(path, mode, *more, **options)
        raw = self.attempt("open", path, partial(_File, self, path, mode))
        return io.BufferedRandom(raw) if "+" in mode else io.BufferedWriter(raw)

    def _fsync(self, descriptor: int) -> None:
        status = os.fstat(descriptor)
        self.attempt("fsync", _path_of(descriptor), partial(self.note, "synced", status.st_ino, status.st_size))

    def _change(self, function: Callable[..., None], path: Any, *more: Any, **options: Any) -> None:
        def call() -> None:
            function(path, *more, **options)
            if more and (step := re.search(r"/checkpoints/step-(\d+)$", str(more[0]))):
                self.note("published", int(step[1]))

        folder = options.get("dir_fd")
        self.attempt(function.__name__, path if folder is None else _path_of(folder), call)


class _File(io.FileIO):
    def __init__(self, injector: Injector, path: Any, mode: str) -> None:
        super().__init__(path, mode)
        self._injector = injector
        injector.note("synced", os.fstat(self.fileno()).st_ino, 0)

    def write(self, content: Any) -> int:
        write, data = super().write, bytes(content)
        return self._injector.attempt(
            "write", self.name, partial(write, data), lambda part: write(data[: int(part * len(data))])
        )


def _path_of(descriptor: int) -> str:
    return os.readlink(f"/proc/self/fd/{descriptor}")
