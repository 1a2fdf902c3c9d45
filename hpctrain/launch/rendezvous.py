"""Rendezvous: ranks that no MPI connects exchange their addresses, through a private folder or torchrun's store.

An earlier launch may have left entries under the same names, and no launcher numbers its launches reliably: torchrun's
agents can count their restarts differently. So each process draws a nonce. Rank 0 announces its own, and reads only
entries under that. The others accept only a result that contains theirs.

Rank 0 reads one entry of each rank, and each other rank reads one result. No file is locked.
"""

from __future__ import annotations

import json
import math
import os
import secrets
import shutil
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Protocol

from hpctrain.base.fresh_files import afresh
from hpctrain.base.printable import say
from hpctrain.errors import CommunicationError, EnvironmentProblem
from hpctrain.launch.environment import RENDEZVOUS, Launcher, launch_name, rendezvous_folder
from hpctrain.launch.supervision import supervision

_SECONDS_UNTIL_NOTE = 60.0
_LONGEST_SECONDS = 1800.0  # as in torch
_LOOKS_PER_SECOND = 1000  # of all ranks together
_SHORTEST_SLEEP = 0.01


class Entries(Protocol):
    """Texts by name, which all ranks can read and write. `str` says where they are."""

    def put(self, name: str, text: str) -> None:
        """Readers get the whole text, or none of it."""

    def get(self, name: str) -> str:
        """The text; empty if there is none yet."""

    def remove(self) -> None:
        """Called by rank 0 when all ranks are connected."""


class PrivateFolder:
    """Implements `Entries` by files that only this user can read and write."""

    def __init__(self, path: Path) -> None:
        """Raises EnvironmentProblem if the folder cannot be created, or is not private."""
        self._path = afresh(path)
        way_out = f"set {RENDEZVOUS} to a folder of yours that all nodes share"
        try:
            path.mkdir(0o700, parents=True, exist_ok=True)
            status = path.lstat()
        except OSError as error:
            raise EnvironmentProblem(f"ranks cannot meet in {path}: {error.strerror}; {way_out}") from error
        if status.st_uid != os.geteuid() or status.st_mode & 0o077:  # also true of a symbolic link
            raise EnvironmentProblem(f"ranks cannot meet in {path}, because other users have access to it: {way_out}")

    def __str__(self) -> str:
        return f"in {self._path}, which all nodes and containers must share (see {RENDEZVOUS})"

    def put(self, name: str, text: str) -> None:
        """Raises EnvironmentProblem."""
        partial = self._path / f"{name}.partial"
        try:
            partial.write_text(text, encoding="utf-8")
            partial.replace(self._path / name)
        except OSError as error:
            raise EnvironmentProblem(f"ranks cannot meet {self}: {error.strerror}") from error

    def get(self, name: str) -> str:
        """See `Entries`."""
        with suppress(OSError):
            return afresh(self._path / name, is_polled=True).read_text(encoding="utf-8")
        return ""

    def remove(self) -> None:
        """Delete the folder."""
        shutil.rmtree(self._path, ignore_errors=True)


def folder_of_launch(launcher: Launcher) -> PrivateFolder:
    """A folder that no other running launch uses. Raises EnvironmentProblem."""
    if files := supervision():
        return PrivateFolder(files.folder / f"rendezvous-{files.launch}")
    name, parent = launch_name(launcher), rendezvous_folder()
    if not (name or parent):
        raise EnvironmentProblem(
            f"without MPI, ranks meet in a folder, and {launcher.name} gives its launches no name for one: set "
            f"{RENDEZVOUS} to a folder that all nodes share and no other launch uses, or use hpctrain supervise"
        )
    return PrivateFolder(Path(parent or default_parent()).absolute() / f".hpctrain-rendezvous-{name}")


def default_parent() -> Path:
    """Containers nearly always see the working directory, but often not the home."""
    return Path.cwd() if os.access(".", os.W_OK) else Path.home()


class Rendezvous:
    """The meeting of all ranks of a launch."""

    def __init__(self, entries: Entries, launcher: Launcher, stop_after: float = 0.0) -> None:
        """A rank waits at most `stop_after` seconds for the others; 0: half an hour."""
        assert launcher.size, "the caller has checked it"
        self._entries = entries
        self._launcher = launcher
        self._size = launcher.size
        self._longest_seconds = stop_after or _LONGEST_SECONDS
        self._nonce = secrets.token_hex(8)
        self._round = 0

    def gather(self, value: Any) -> list[Any]:
        """The values of all ranks, which JSON must be able to hold. All ranks; raises CommunicationError."""
        self._round += 1
        self._began, self._note_seconds = time.monotonic(), _SECONDS_UNTIL_NOTE
        entry = [self._nonce, value]
        gathered = self._contribute(entry) if self._launcher.rank else self._collect(entry)
        return [value for _, value in gathered]

    def _collect(self, own: list[Any]) -> list[Any]:
        prefix = f"{self._round}-{self._nonce}"
        self._entries.put(f"round-{self._round}", prefix)
        gathered = [own]
        for rank in range(1, self._size):
            while not (text := self._entries.get(f"{prefix}-{rank}")):
                self._pause(f"rank {rank}", _SHORTEST_SLEEP)
            gathered.append(json.loads(text))
        self._entries.put(f"{prefix}-all", json.dumps(gathered))
        return gathered

    def _contribute(self, own: list[Any]) -> list[Any]:
        rank, answered = self._launcher.rank, ""
        while True:
            prefix = self._entries.get(f"round-{self._round}")
            if prefix and prefix != answered:
                self._entries.put(f"{prefix}-{rank}", json.dumps(own))
                answered = prefix
            gathered: list[Any] = json.loads(self._entries.get(f"{answered}-all") or "[]")
            if len(gathered) == self._size and gathered[rank][0] == self._nonce:
                return gathered
            self._pause("the others" if answered else "rank 0", max(_SHORTEST_SLEEP, self._size / _LOOKS_PER_SECOND))

    def _pause(self, awaited: str, seconds: float) -> None:
        waited = time.monotonic() - self._began
        if waited > min(self._note_seconds, self._longest_seconds):
            message = (
                f"{self._launcher.words} has waited for {awaited} for {waited:.0f} s. Without MPI, ranks meet "
                f"{self._entries}. Others may not have started, or may use MPI. If this is a shell, and only it runs "
                "the command, set HPCTRAIN_LAUNCHER=none"
            )
            if waited > self._longest_seconds:
                raise CommunicationError(message)
            say(f"hpctrain: {message}", file=sys.stderr)
            self._note_seconds = math.inf
        time.sleep(seconds)
