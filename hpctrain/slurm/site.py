"""Site profile: the lines of a batch script that one cluster needs and others do not.

A profile is a TOML file whose keys are the fields of `Site`. `--site NAME` means NAME.toml in the working directory,
or else in slurm/sites there; anything that ends in .toml is a path. `hpctrain new site` copies the examples in sites/.
"""

from __future__ import annotations

import argparse
import os
import pwd
import shlex
import tomllib
from pathlib import Path
from typing import Annotated

from pydantic import AfterValidator, Field, ValidationError

from hpctrain.base.text import read_text
from hpctrain.errors import SettingsError
from hpctrain.job.describe import expected, nearest, written
from hpctrain.job.problem import settings_error
from hpctrain.job.sections.section import Section, Words
from hpctrain.launch.command import LAUNCHERS

SITES = Path("slurm/sites")
_EXAMPLES = Path(__file__).with_name("sites")


def _launch_command(text: str) -> str:
    words = shlex.split(text)  # raises ValueError for an open quote
    if not words or words[0] not in LAUNCHERS or "$" in text:
        raise ValueError(text)
    return text


Word = Annotated[str, Field(pattern=r"^\S*$"), Words("text without spaces")]
LaunchCommand = Annotated[
    str,
    AfterValidator(_launch_command),
    Words(f'one of {", ".join(LAUNCHERS)}, and then any options without variables, e.g. "srun --mpi=cray_shasta"'),
]


class Site(Section):
    """Settings of a cluster. The defaults are those of a plain Slurm."""

    partition: Word = Field("", description="empty: the default partition")
    account: Word = Field("", description="account that pays for the jobs")
    cores_per_node: int = Field(0, ge=0, description="number of cores of a node, divided among its ranks; 0: unknown")
    threads_per_core: int = Field(
        0, ge=0, le=2, description="hardware threads of a core that ranks use: 1, 2, or 0: as Slurm is set"
    )
    gpus_per_node: Annotated[int | None, Words("a whole number, at least 0")] = Field(
        None, ge=0, description="the most that a job can ask for; not set: not known"
    )
    gpu_type: Word = Field("", description="as in --gres=gpu:TYPE:4")
    launcher: LaunchCommand = Field("mpirun", description="command that starts the ranks, and its options")
    modules: list[Word] = Field([], description="environment modules to load")
    setup: list[str] = Field([], description="lines of shell after that, e.g. source .venv/bin/activate")
    interface: Word = Field("", description="network interface for TCP, e.g. ib0; empty: MPI chooses")
    scratch: str = Field(
        "", description="folder in which runs/ lies, %u: the user's name, $X: a variable; empty: the working directory"
    )
    options: list[str] = Field([], description="further options of sbatch, e.g. --qos=normal")


def load_site(name: str) -> Site:
    """The profile of that name or path; "" is a plain Slurm.

    Raises SettingsError if there is none, with similar names, and for keys and values that are not allowed.
    """
    if not name:
        return Site()
    path = Path(name) if name.endswith(".toml") else _profiles().get(name, SITES / f"{name}.toml")
    try:
        table = tomllib.loads(read_text(path))
    except FileNotFoundError:
        raise SettingsError(_unknown(name)) from None
    except (OSError, ValueError) as error:  # not readable; not UTF-8; not TOML
        raise SettingsError(f"{path}: {error}") from None
    try:
        site = Site.model_validate(table, strict=True)
    except ValidationError as error:
        wrong = dict.fromkeys(str(entry["loc"][0]) for entry in error.errors())
        raise settings_error([f"{path}: {_problem(key, table[key])}" for key in wrong]) from None
    return site.model_copy(update={"scratch": _folder(site.scratch, path)})


def add_site_flags(flags: argparse._ArgumentGroup) -> None:
    """Add the flags that `site_of` reads."""
    flags.add_argument("--site", default="", help="site profile: NAME.toml, or a path; see `hpctrain new site`")
    flags.add_argument("--partition", help="instead of the site's")
    flags.add_argument("--account", help="instead of the site's")
    flags.add_argument("--option", action="append", default=[], metavar="OPTION", help="for sbatch: --option=--qos=a")


def site_of(given: argparse.Namespace) -> Site:
    """The profile that a command line names, with the changes that it makes. Raises SettingsError."""
    site = load_site(given.site)
    changes = {name: value for name in ("partition", "account") if (value := getattr(given, name))}
    return site.model_copy(update={**changes, "options": [*site.options, *given.option]})


def _folder(text: str, profile: Path) -> str:
    """The folder with variables expanded, because neither Slurm nor a quoted word in a shell expands ~, $USER or %u."""
    user = pwd.getpwuid(os.getuid()).pw_name if "%u" in text else ""
    folder = os.path.expandvars(os.path.expanduser(text)).replace("%u", user)
    if "$" in folder:
        raise SettingsError(f"{profile}: scratch is {written(text)}, which contains a variable that is not set")
    return folder


def _profiles() -> dict[str, Path]:
    """The profiles by name. One in the working directory comes first: it may be an edited copy of the other."""
    here = (path for path in Path().glob("*.toml") if not _has_tables(path))
    return {path.stem: path for path in (*SITES.glob("*.toml"), *here)}


def _has_tables(path: Path) -> bool:
    """Whether it is a job file, pyproject.toml or the like. A file that cannot be read may be a profile with a typo."""
    try:
        return any(isinstance(value, dict) for value in tomllib.loads(read_text(path)).values())
    except (OSError, ValueError):
        return False


def _unknown(name: str) -> str:
    if Path(f"{name}.toml").is_file():
        return f"{name}.toml is not a site profile: it has [tables], as a job file does; `hpctrain new site` lists some"
    names = sorted(_profiles())
    meant = nearest(name, names)
    hint = f" (did you mean {meant}?)" if meant else ""
    there = f"there are {', '.join(names)}" if names else "there are none"
    example = name if name in {path.stem for path in _EXAMPLES.glob("*.toml")} else "plain"
    return (
        f'unknown site "{name}"{hint}: in {Path.cwd()} {there}. `hpctrain new site {example}` writes {example}.toml '
        "there for you to edit, and `hpctrain new site` lists the examples; or use the path of a .toml file"
    )


def _problem(key: str, value: object) -> str:
    field = Site.model_fields.get(key)
    if field is None:
        meant = nearest(key, list(Site.model_fields))
        hint = f" (did you mean {meant}?)" if meant else ""
        return f"unknown key {key}{hint}; a site profile has {', '.join(Site.model_fields)}"
    return f"{key} is {written(value)}, but must be {expected(field)}"
