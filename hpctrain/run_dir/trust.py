"""Refuses run directories that strangers can write: job.json names code to run, and a checkpoint becomes the model."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from hpctrain.base.printable import shell_line
from hpctrain.errors import SettingsError
from hpctrain.job.settings import Run
from hpctrain.security.access import Access
from hpctrain.security.readers import readers_above


def check_writers(
    run: Run, folder: Path, paths: Iterable[Path], what: str = "run", option: str = "run.trust_dir=true"
) -> None:
    """Raise SettingsError if strangers can write `folder`, from which a run continues, or these `paths` in it."""
    access = run.access
    if not run.trust_dir and (found := _first([folder.resolve(), *paths], access.foreign_writers)):
        path, who = found
        command = shell_line(["chmod", "-R", "go-w" if access else "o-w", str(folder)])
        advice = "copy it" if access.foreign_owner(path) else f"run `{command}`"
        raise SettingsError(
            f"the {what} is not continued from {folder}, because {who} can write {path}. If you trust its content, "
            f"{advice}, or set {option}"
        )


def check_owners(run: Run, paths: Iterable[Path]) -> None:
    """Raise SettingsError if a private run would write to what a stranger has made, such as a link."""
    if run.access and not run.trust_dir and (found := _first(paths, run.access.foreign_owner)):
        raise SettingsError(
            f"{found[0]} belongs to {found[1]}, but the run is only for {run.access}: remove it, or use another run.dir"
        )


def notes_on_access(run: Run, folder: Path, access: Access) -> list[str]:
    """For the header of the run in `folder`."""
    if access.excludes_some(readers_above(folder)):
        return ["the files of the run are no more open than its data; run.private=false leaves a new run to the umask"]
    if not access:
        is_open = not run.trust_dir and access.foreign_writers(folder)
        command = shell_line(["chmod", "-R", "o-w", str(folder)])
        return [f"all users can write {folder}: to be continued, the run needs `{command}`"] if is_open else []
    closed = access.closed_parent(folder)
    return [f"the files of the run are only for {access}" + f", which cannot pass {closed}" * bool(closed)]


def _first(paths: Iterable[Path], strangers_of: Callable[[Path], str]) -> tuple[Path, str] | None:
    for path in paths:
        with suppress(OSError):  # its reader reports that
            if who := strangers_of(path):
                return path, who
    return None
