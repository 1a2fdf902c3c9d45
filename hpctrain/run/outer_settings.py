"""The settings that a script gets from outside, such as from `submit` and `study`, for each of its runs."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from hpctrain.job.describe import written
from hpctrain.job.sections.run import Run
from hpctrain.job.source import JobSource
from hpctrain.launch.environment import SETTINGS, given_settings
from hpctrain.launch.supervision import restart_settings
from hpctrain.printable import shell_line

_RUNS: dict[str, list[str]] = {}  # for a given directory, those that the runs of this process have named themselves


def outer_settings(own: Sequence[str]) -> list[str]:
    """Those of HPCTRAIN_SETTINGS, for a run with these `own` settings, over which they take precedence.

    A second run of the script must not continue the checkpoints of the first, so it gets `run-2` below the given
    directory, and so on. Runs that name the same directory themselves stay one.
    """
    return [*_numbered(given_settings(), own), *restart_settings()]


def _numbered(given: list[str], own: Sequence[str]) -> list[str]:
    if not (directory := _directory(given)):
        return given
    runs, named = _RUNS.setdefault(directory, []), _directory(own)
    if not named or named not in runs:
        runs.append(named)
    number = runs.index(named) + 1 if named else len(runs)
    return given if number == 1 else [*given, f"run.dir={written(str(Path(directory, f'run-{number}')))}"]


def how_to_continue(settings: Run, directory: Path) -> str:
    """For the user of a script, whose command line takes no settings."""
    if settings.resume == "auto" and settings.dir:
        return "the same command"
    return f"the same command, with {SETTINGS}={shell_line([shell_line([f'run.dir={directory}', 'run.resume=auto'])])}"


def _directory(settings: Sequence[str]) -> str:
    texts = [setting for setting in settings if isinstance(setting, str) and setting.startswith("run.dir=")]
    return str(JobSource(None, texts, is_empty=True).value("run.dir"))
