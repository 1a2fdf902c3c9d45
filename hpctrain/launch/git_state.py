"""The commit of the code that a run uses. `submit` asks for it too, on a login node without NumPy."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Any

from hpctrain.base.whole_file import read_json_object

FROZEN_GIT_STATE = ".python/git.json"
"""Where `submit --snapshot` leaves the `git_state` of the code that it copies, beside the copy of hpctrain."""


def git_state() -> dict[str, Any] | None:
    """Commit of the working directory, and whether tracked files differ from it; None outside of git."""
    if frozen := read_json_object(Path(__file__).parents[2] / FROZEN_GIT_STATE):
        of_submission: dict[str, Any] | None = frozen["git"]
        return of_submission
    commit = _git("rev-parse", "HEAD")
    if commit is None:
        return None
    changes = _git("status", "--porcelain", "--untracked-files=no")
    return {"commit": commit, "dirty": None if changes is None else bool(changes)}


def _git(*arguments: str) -> str | None:
    command = ["git", "--no-optional-locks", *arguments]  # `status` would lock the index, and leave that if it is ended
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=10, check=True)
    except (OSError, subprocess.SubprocessError):  # no git, no repository, or a file system too slow to wait for
        return None
    return done.stdout.strip()
