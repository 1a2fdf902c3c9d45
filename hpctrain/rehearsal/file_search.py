"""Lists the files in the places where a program may write. It gives up early in a large data set."""

from __future__ import annotations

import heapq
import os
import re
import time
from collections import Counter
from collections.abc import Iterable
from itertools import islice
from pathlib import Path

from hpctrain.launch.rehearsal_orders import NO_RESULTS
from hpctrain.run_dir.run_dir import RunDir

_MOST_FILES = 5000
_SECONDS_TO_SEARCH = 2
# SQLite would apply an old journal that came back to the present database.
_SKIPPED = re.compile(r"^\.|^rehearsal-\w{8}$|^site-packages$|-(journal|wal|shm)$")
_OF_SYSTEM = re.compile(r"/(dev(?!/shm/)|proc|sys)(/|$)")


def search_files(roots: Iterable[Path], skipped: Iterable[Path] = ()) -> tuple[dict[Path, Path], set[Path]]:
    """Returns the files and links, each with its place, and the places that were not searched to their end.

    A place is a root, or a folder in the working directory. They take turns, so that a data set does not crowd out the
    results beside it. Links are followed.
    """
    deadline = time.monotonic() + _SECONDS_TO_SEARCH
    working_directory = Path.cwd()
    queue = sorted((0, path, path) for path in (Path(os.path.realpath(root)) for root in roots))
    turns: Counter[Path] = Counter()
    files: dict[Path, Path] = {}
    visited = {Path(os.path.realpath(stream)) for stream in ("/dev/stdout", "/dev/stderr")}  # our own report
    visited.update(skipped)
    unfinished = set()
    while queue and len(files) < _MOST_FILES and time.monotonic() < deadline:
        _, path, place = heapq.heappop(queue)
        if path in visited or _OF_SYSTEM.match(str(path)):
            continue
        visited.add(path)
        if os.path.islink(path) or os.path.isfile(path):
            files[path] = place
        try:
            children = _children(path)
        except OSError:
            unfinished.add(place)
            continue
        for child in children:
            child_place = child if path == working_directory and os.path.isdir(child) else place
            turns[child_place] += 1
            if turns[child_place] < _MOST_FILES:
                heapq.heappush(queue, (turns[child_place], child, child_place))
        if turns[place] >= _MOST_FILES or len(children) >= _MOST_FILES:
            unfinished.add(place)
    return files, unfinished | {place for _, path, place in queue if path not in visited}


def _children(path: Path) -> list[Path]:
    """The target of a link, or the entries of a folder that may be the user's own work."""
    if path.is_symlink():
        return [Path(os.path.realpath(path))]
    if not path.is_dir():
        return []
    run = RunDir(path)
    of_hpctrain = {*run.entries(), *run.privacy} if run.job.exists() and run.environment.exists() else set()
    with os.scandir(path) as entries:
        kept = (entry for entry in entries if not _is_skipped(entry))
        children = sorted(path / entry.name for entry in islice(kept, _MOST_FILES))
    return [child for child in children if child not in of_hpctrain]


def _is_skipped(entry: os.DirEntry[str]) -> bool:
    if _SKIPPED.search(entry.name) or NO_RESULTS.search("/" + entry.name):
        return True
    if not os.path.isdir(entry):
        return False
    return any(os.path.exists(Path(entry, mark)) for mark in ("pyvenv.cfg", "conda-meta"))
