"""Finds the code and the data that have changed since the completed runs of a sweep were trained."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache
from glob import iglob
from itertools import chain, islice
from pathlib import Path
from stat import S_ISREG

from hpctrain.run_dir.code_of_runs import edited_on_disk
from hpctrain.sweep.results import RunResult

_MOST_FILES = 10_000  # of a data path


def edited_inputs(runs: Sequence[RunResult], program: Path | None) -> Iterator[str]:
    """Yield the path of each, once for each run that has used it. `program` is the job file or the script."""
    last_change = cache(_last_change)
    for run in runs:
        yield from edited_on_disk([run.code], program)
        with suppress(OSError):
            for path in map(run.value, ("data.path", "data.test_path")):
                if path and last_change(Path(str(path)).expanduser()) > run.run_dir.job.stat().st_ctime:
                    yield str(path)


def _last_change(path: Path) -> float:
    names = chain(iglob(str(path), recursive=True), iglob(f"{path}/**", recursive=True))
    stats = [Path(name).stat() for name in islice(names, _MOST_FILES)]
    # `cp -p` and rsync keep the modification time of a file, but not the time of its inode.
    return max((stat.st_ctime if S_ISREG(stat.st_mode) else stat.st_mtime for stat in stats), default=0.0)
