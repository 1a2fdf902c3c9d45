"""The files that a run reads and writes, by their sizes on disk: the counters of Linux miss mapped files."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from pathlib import Path

from hpctrain.base.url import is_url
from hpctrain.study.results import FileCount


def count_files(paths: Iterable[Path | str], most: int | None = None) -> FileCount | None:
    """These files and those in these folders, each once; None if some cannot be listed, or there are too many."""
    seen: set[tuple[int, int]] = set()

    def sizes(path: Path) -> Iterator[int]:
        status = path.stat()
        if (identity := (status.st_dev, status.st_ino)) not in seen:  # links may form a circle
            seen.add(identity)
            if path.is_dir():
                for entry in path.iterdir():
                    yield from sizes(entry)
            else:
                yield status.st_size

    files = total = 0
    try:
        for size in (size for path in paths for size in sizes(Path(path))):
            files, total = files + 1, total + size
            if most and files > most:
                return None
    except OSError:
        return None
    return FileCount(files, total)


def total_bytes(path: Path) -> int:
    """Of a file or folder; 0 if it cannot be listed."""
    return counted.size if (counted := count_files([path])) else 0


def count_data(paths: Iterable[str], folder: str) -> FileCount | None:
    """The data of a job that ran in `folder`, unless counting would delay every report."""
    named = [path for path in paths if path]
    if any(map(is_url, named)):
        return None
    return count_files((Path(folder, os.path.expanduser(path)) for path in named), most=100_000)
