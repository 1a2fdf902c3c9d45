"""The command line of a training run: `[JOB.toml] [section.key=value ...]`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from hpctrain.base.url import without_credentials
from hpctrain.errors import SettingsError
from hpctrain.job.describe import nearest, nearest_setting

_FLAGS = {"-h": "help", "--help": "help", "--version": "version"}


@dataclass(frozen=True)
class ParsedArguments:
    """The parsed arguments of a command line."""

    job: str | None = None  # path of the job file; None: the job that comes with the package
    overrides: tuple[str, ...] = ()  # as written, not parsed yet
    help: bool = False
    version: bool = False


def parse(argv: Sequence[str]) -> ParsedArguments:
    """Parse the arguments (without the program's name); raises SettingsError for unknown flags, or two jobs."""
    flags = [argument for argument in argv if argument.startswith("-")]
    for flag in flags:
        if flag not in _FLAGS:
            raise SettingsError(_no_flag(flag))
    rest = [argument for argument in argv if not argument.startswith("-")]
    overrides = tuple(argument for argument in rest if _is_override(argument))
    jobs = [argument for argument in rest if not _is_override(argument)]
    if len(jobs) > 1:
        raise SettingsError(
            f"only one job file is allowed, but {' and '.join(jobs)} were given (settings are section.key=value)"
        )
    asked = {_FLAGS[flag] for flag in flags}
    return ParsedArguments(jobs[0] if jobs else None, overrides, help="help" in asked, version="version" in asked)


def refuse_credentials(settings: Iterable[str], place: str) -> None:
    """Raise SettingsError if one of these is a URL with credentials, which everybody could read in `place`."""
    for setting in settings:
        if (shown := without_credentials(setting)) != setting:
            raise SettingsError(
                f"{shown} contains credentials (***), and would be stored in {place}, which others can read: use "
                "environment variables, or put the URL into a job file that only you can read"
            )


def _is_override(argument: str) -> bool:
    # A folder may hold "=", as in runs/lr=0.1/job.toml.
    name, equals, _ = argument.partition("=")
    return bool(equals) and "/" not in name


def _no_flag(flag: str) -> str:
    name, _, value = flag.lstrip("-").replace("-", "_").partition("=")
    if name in ("config", "config_file", "config_path", "cfg", "c", "job", "file", "f"):
        return f'unknown option "{flag}"; give the job file without an option: python -m hpctrain.train JOB.toml'
    section, _, key = name.rpartition(".")
    meant = nearest_setting(section, key)
    if meant:
        return f'unknown option "{flag}"; settings are written without dashes: {meant}={value or "..."}'
    known = nearest(flag, list(_FLAGS))
    return (
        f'unknown option "{flag}"' + (f" (did you mean {known}?)" if known else "") + f"; options: {', '.join(_FLAGS)}"
    )
