"""Code snapshot: a copy of the code for a job, unaffected by edits while the job waits in the queue."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

from hpctrain.errors import InputError
from hpctrain.security.access import Access

_PACKAGE = Path(__file__).parents[1]


def take_snapshot(target: Path, job: str, script: str = "", access: Access | None = None) -> None:
    """Copy to `target` the Python files below the working directory, hpctrain itself, and a job file or script.

    Python environments are left out, and in a git repository the files that git ignores. Raises OSError.
    """
    access = access or Access()
    access.make_parents(target)
    target.mkdir(0o700 if access else 0o777)
    for path in (*_python_files(target), *([place_in_snapshot(script)] if script else [])):
        copy = target / path
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, copy)  # with its old time, a purge by age would take it at once
    without = shutil.ignore_patterns("__pycache__")
    shutil.copytree(_PACKAGE, target / _PACKAGE.name, ignore=without, copy_function=shutil.copy, dirs_exist_ok=True)
    if job:
        shutil.copy(job, target / Path(job).name)
    access.restrict_tree(target)


def place_in_snapshot(script: str) -> Path:
    """The path of a script below the working directory. Raises InputError if it lies elsewhere."""
    for path in (Path(script).resolve(), Path(os.path.abspath(script))):
        if path.is_relative_to(Path.cwd()):
            return path.relative_to(Path.cwd())
    raise InputError(f"--snapshot copies the code below {Path.cwd()}, but {script} is elsewhere: submit from there")


def _python_files(target: Path) -> Iterator[Path]:
    """Paths relative to the working directory."""
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", "*.py"]
    try:
        done = subprocess.run(listing, capture_output=True, check=True)
        listed = [Path(os.fsdecode(name)) for name in done.stdout.split(b"\0") if name]
        environments = set(filter(_is_environment, {folder for path in listed for folder in path.parents[:-1]}))
        found = [path for path in listed if environments.isdisjoint(path.parents) and not _is_snapshot(path)]
    except (OSError, subprocess.CalledProcessError):  # no git, or no repository
        found = list(_own_files())
    yield from (path for path in found if path.is_file() and not path.absolute().is_relative_to(target.absolute()))


def _own_files() -> Iterator[Path]:
    """The Python files outside of hidden folders, environments and older snapshots, none of which is searched."""
    for root, folders, names in os.walk("."):
        visible = [name for name in folders if not name.startswith(".") and name != "runs"]
        folders[:] = [name for name in visible if not _is_environment(Path(root, name))]
        yield from (Path(root, name) for name in names if name.endswith(".py"))


def _is_snapshot(path: Path) -> bool:
    return path.parts[0] == "runs" and "code" in path.parts


def _is_environment(folder: Path) -> bool:
    """Whether it is a virtual or conda environment."""
    return any(os.path.exists(folder / name) for name in ("pyvenv.cfg", "conda-meta"))
