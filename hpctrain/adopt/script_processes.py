"""The processes of a script on this rank, with the workers that it has started, and the files that they are writing."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from hpctrain.adopt.save_files import LOG
from hpctrain.launch.processes import all_processes, is_cleaner
from hpctrain.launch.saved_files import looks_like_save

_NO_SAVES = re.compile(r"^/(dev|proc|sys|memfd)|/\.supervisor-\w+/|\(deleted\)$|\.(flight|txt|wandb|db)$")
_RECENT_SECONDS = 30.0


def workers() -> list[int]:
    """All processes below this one."""
    children: dict[int, list[int]] = {}
    for process in all_processes():
        children.setdefault(process.parent, []).append(process.pid)
    below = children.get(os.getpid(), [])
    for worker in below:
        below.extend(children.get(worker, []))
    return [worker for worker in below if not is_cleaner(worker)]


def signal_all(pids: Iterable[int], number: int) -> None:
    """Some may have ended."""
    for pid in pids:
        with suppress(OSError):
            os.kill(pid, number)


def files_in_writing(pids: Iterable[int]) -> set[str]:
    """Those that these processes and this one have open for writing and have changed lately, without logs."""
    files = set()
    for pid in (*pids, os.getpid()):
        with suppress(OSError):
            files |= {_written_file(pid, int(descriptor)) for descriptor in os.listdir(f"/proc/{pid}/fd")}
    return files - {""}


def _written_file(pid: int, descriptor: int) -> str:
    with suppress(OSError):
        path = os.readlink(f"/proc/{pid}/fd/{descriptor}")
        if descriptor <= 2 or not path.startswith("/") or _NO_SAVES.search(path) or LOG.search(Path(path).name):
            return ""
        flags = int(Path(f"/proc/{pid}/fdinfo/{descriptor}").read_bytes().split()[3], 8)
        is_written = flags & os.O_ACCMODE != os.O_RDONLY and not flags & os.O_APPEND
        is_mapped = flags & os.O_ACCMODE == os.O_RDWR and not looks_like_save(path)  # such as MPI's shared memory
        if is_written and not is_mapped and time.time() - os.stat(path).st_mtime < _RECENT_SECONDS:
            return path
    return ""
