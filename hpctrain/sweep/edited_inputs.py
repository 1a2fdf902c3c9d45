"""Finds the code and the data that have changed since the completed runs of a sweep were trained."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache
from glob import iglob
from itertools import chain, islice
from pathlib import Path
from stat import S_ISREG
from zlib import crc32

from hpctrain.errors import InputError
from hpctrain.run_dir.code_of_runs import edited_on_disk
from hpctrain.sweep.record import SweepRecord, SweepRun
from hpctrain.sweep.results import RunResult

_MOST_FILES = 10_000  # of a data path
_MOST_BYTES = 2**28  # that are read of them
_PIECE_BYTES = 2**14
_PATHS = ("data.path", "data.test_path")


def check_same_data(record: SweepRecord, runs: Sequence[SweepRun], *, is_accepted: bool) -> None:
    """Record the data of these runs. Raises InputError if a run has trained on other data, unless that is accepted."""
    checksum_of = cache(lambda path: _checksum(Path(path).expanduser(), record.folder))
    has_trained = {run.name for run in record.runs if run.status == "completed" or record.run_dir(run).has_checkpoint}
    paths = {str(run.settings[name]) for run in runs for name in _PATHS if run.settings.get(name)}
    for run in record.runs:
        for path in paths & run.data.keys():
            if run.name in has_trained and not is_accepted and checksum_of(path) not in (None, run.data[path]):
                raise InputError(
                    f"{path} has changed since {run.name} was trained, so the sweep would compare runs on different "
                    "data: restore it, or give this sweep another --out. If the samples are the same, set "
                    "data.changed=accept"
                )
    for run in runs:
        if run.name not in has_trained:
            own = {str(run.settings[name]) for name in _PATHS if run.settings.get(name)}
            run.data = {path: checksum for path in own if (checksum := checksum_of(path)) is not None}


def _checksum(path: Path, out: Path) -> int | None:
    """Of the sizes and some bytes of the files, so that a copy has the same. None if they cannot be read here."""
    with suppress(OSError):
        names = sorted({name for name in map(Path, _names(path)) if not name.absolute().is_relative_to(out.absolute())})
        files = [name for name in names[:: 1 + len(names) // _MOST_FILES] if name.is_file()]
        sizes = [file.stat().st_size for file in files]
        gap = _PIECE_BYTES * (1 + sum(sizes) // _MOST_BYTES)
        checksum = crc32(repr((len(names), sizes)).encode())
        for file, size in zip(files, sizes, strict=True):
            with file.open("rb", buffering=0) as opened:
                for start in range(0, size, gap):
                    opened.seek(start)
                    checksum = crc32(opened.read(_PIECE_BYTES), checksum)
        return checksum if files else None
    return None


def _names(path: Path) -> Iterator[str]:
    return chain(iglob(str(path), recursive=True), iglob(f"{path}/**", recursive=True))


def edited_inputs(runs: Sequence[RunResult], program: Path | None) -> Iterator[str]:
    """Yield the path of each, once for each run that has used it. `program` is the job file or the script."""
    last_change = cache(_last_change)
    for run in runs:
        yield from edited_on_disk([run.code], program)
        with suppress(OSError):
            for path in map(run.value, _PATHS):
                if path and last_change(Path(str(path)).expanduser()) > run.run_dir.job.stat().st_ctime:
                    yield str(path)


def _last_change(path: Path) -> float:
    stats = [Path(name).stat() for name in islice(_names(path), _MOST_FILES)]
    # `cp -p` and rsync keep the modification time of a file, but not the time of its inode.
    return max((stat.st_ctime if S_ISREG(stat.st_mode) else stat.st_mtime for stat in stats), default=0.0)
