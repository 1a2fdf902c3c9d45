"""Finds the modules and the data that have changed since the completed runs of a sweep were trained."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache
from glob import iglob
from itertools import chain, islice
from pathlib import Path
from stat import S_ISREG
from zlib import crc32

from hpctrain.sweep.results import RunResult

_MOST_FILES = 10_000  # of a data path


def edited_inputs(runs: Sequence[RunResult], folder: Path) -> Iterator[str]:
    """Yield the name of each, once for each run that has used it. `folder`: of the job file or the script."""
    checksums, last_change = cache(_checksums), cache(_last_change)
    for run in runs:
        with suppress(OSError):
            for module, (saved, *_) in run.modules.items():
                present = checksums(module, folder)
                if present and saved not in present and not module.startswith("__"):
                    yield f"the module {module}"
            for path in map(run.value, ("data.path", "data.test_path")):
                if path and last_change(Path(str(path)).expanduser()) > run.run_dir.job.stat().st_ctime:
                    yield str(path)


def _checksums(module: str, folder: Path) -> set[int]:
    places = [Path(root, *module.split(".")) for root in (str(folder), ".", *sys.path)]
    files = [file for place in places for file in (place.with_suffix(".py"), place / "__init__.py")]
    return {crc32(file.read_bytes()) for file in files if file.is_file()}


def _last_change(path: Path) -> float:
    names = chain(iglob(str(path), recursive=True), iglob(f"{path}/**", recursive=True))
    stats = [Path(name).stat() for name in islice(names, _MOST_FILES)]
    # `cp -p` and rsync keep the modification time of a file, but not the time of its inode.
    return max((stat.st_ctime if S_ISREG(stat.st_mode) else stat.st_mtime for stat in stats), default=0.0)
