"""Finds a run directory by path, by the name of a job, or the newest one."""

from __future__ import annotations

import os.path
from collections.abc import Iterator
from difflib import get_close_matches
from pathlib import Path

from hpctrain.base.fresh_files import afresh
from hpctrain.errors import InputError
from hpctrain.run_dir.run_dir import LATEST, RUNS, RunDir
from hpctrain.run_dir.run_log import RunLog

_LEVELS = 2  # below the folder of a job: a Slurm job, and an element of its array


def find_run(named: str = "", *, is_trained: bool = False) -> RunDir:
    """The run directory `named`, which may not exist yet, or the newest run in that folder or of that job.

    Without a name the newest of all in `runs/`. With `is_trained` the newest that has a checkpoint, if there is one.
    Raises InputError with the names of the jobs there.
    """
    if not named:
        return _newest(runs_in(afresh(RUNS), _LEVELS + 1), is_trained) or _refuse("there are no runs")
    path = afresh(Path(named).expanduser())
    # A copy may leave the link out, or make a directory of it, which later runs do not update.
    is_lost_link = path.name == LATEST and not (path.is_symlink() and path.exists())
    if is_lost_link and (newest := _newest(filter(_is_dated, runs_in(path.parent)), is_trained)):
        return newest
    for folder in (path, afresh(RUNS / named)):
        if _is_run(folder):
            # The directory that a script names is often runs/NAME, which also gets its Slurm jobs.
            below = runs_in(folder) if folder is not path else ()
            return _newest(iter([RunDir(folder.resolve()), *below]), is_trained) or RunDir(folder)
        if newest := _newest(runs_in(folder), is_trained):
            return newest
    if path.is_dir() or (len(path.parts) > 1 and path.parent.is_dir()):
        return RunDir(path)
    jobs = [folder.name for folder in _folders(RUNS)]
    near = get_close_matches(named, jobs, n=1)
    return _refuse(f'there is no run "{named}"' + (f" (did you mean {near[0]}?)" if near else ""))


def _refuse(problem: str) -> RunDir:
    jobs = ", ".join(folder.name for folder in _folders(RUNS)) or "none"
    raise InputError(f"{problem}; use a run directory or a job in {RUNS.resolve()}: {jobs}")


def _is_run(folder: Path) -> bool:
    run = RunDir(folder)
    return os.path.exists(run.job) or os.path.isdir(run.checkpoints)  # False in a folder that cannot be read


def _is_dated(run: RunDir) -> bool:
    return run.path.name[0].isdecimal() or run.path.name == LATEST


def runs_in(folder: Path, levels: float = _LEVELS) -> Iterator[RunDir]:
    """The runs below a folder. One to which links lead, such as `latest`, comes once, and by its own path if it can."""
    home = folder.resolve()
    seen = {home, *home.parents}
    links: list[tuple[Path, float]] = []

    def search(path: Path, levels_left: float) -> Iterator[RunDir]:
        if not levels_left:
            return
        for below in _folders(path):
            if below.is_symlink():
                links.append((below, levels_left - 1))
            else:
                yield from visit(below, levels_left - 1)

    def visit(path: Path, levels_left: float) -> Iterator[RunDir]:
        if path.resolve() in seen:
            return
        seen.add(path.resolve())
        if _is_run(path):
            yield RunDir(path)
        yield from search(path, levels_left)

    yield from search(folder, levels)
    while links:
        yield from visit(*links.pop(0))


def _folders(folder: Path) -> list[Path]:
    """Those that may hold runs. What is set aside needs its path."""
    run = RunDir(folder)
    skipped = (run.set_aside, run.checkpoints, run.logs, run.code, run.mlflow, run.wandb) if _is_run(folder) else ()
    try:
        return sorted(path for path in folder.glob("[!.]*/") if path.is_dir() and path not in skipped)
    except OSError:
        return []


def _newest(runs: Iterator[RunDir], is_trained: bool) -> RunDir | None:
    return max(runs, key=lambda run: (is_trained and run.has_checkpoint, _begun(run)), default=None)


def _begun(run: RunDir) -> tuple[float, str]:
    """Time of the last start, and the name. Copying changes the times of files: they count only without a log."""
    if started := RunLog(run.rank_log(0)).newest_start().started:
        return started, run.path.name
    for path in (run.job, run.path):
        try:
            return path.stat().st_mtime, run.path.name
        except OSError:
            continue
    return 0.0, run.path.name
