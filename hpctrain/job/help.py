"""The text of `python -m hpctrain.train --help`, made from the settings themselves."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from inspect import getdoc
from textwrap import fill

from pydantic.fields import FieldInfo

from hpctrain.job.describe import expected, listed_fields, sections, written

_USAGE = """\
usage: python -m hpctrain.train [JOB.toml] [section.key=value ...]
       python -m hpctrain.train --help [SECTION | all] | --version

Trains the model described in JOB.toml, or by default a small network on handwritten digits.

  mpirun -n 8 python -m hpctrain.train job.toml     on this machine, 8 ranks
  srun python -m hpctrain.train job.toml run.dir=runs/$SLURM_JOB_ID run.resume=auto
                                                    inside a Slurm job, which may be requeued
  python -m hpctrain.train job.toml                 a single rank
  python -m hpctrain.train run.local_ranks=4        on this machine, 4 ranks, without MPI

exit codes: 0 completed, 2 wrong input, 75 stopped and resumable, 1 any other failure
"""

_SETTINGS = """\
All settings stand in sections of a job file. On the command line, use section.key=value, e.g. training.epochs=3
'model.hidden=[64, 32]'. --help SECTION shows the defaults and meanings of a section, and --help all those of all.
"""

_INDENT = 28  # where the right column begins
_NAMES_INDENT = 14


def train_help(width: int | None = None, topic: str | None = "all") -> str:
    """The text, in lines of at most `width` characters (default: the width of the terminal).

    `topic`: a section, a setting in it, or "all". For anything else, sections have only the names of their settings.
    """
    width = max(width or min(shutil.get_terminal_size().columns, 120), _INDENT + 20)
    name, _, key = (topic or "").partition(".")
    if name in sections() and key != "toml":
        return _section(name, width)
    describe = _section if topic == "all" else _names
    return "\n".join([_USAGE, fill(_SETTINGS, width) + "\n", *(describe(name, width) for name in sections())])


def _section(name: str, width: int) -> str:
    section = sections()[name]
    entries = (line for key, field in listed_fields(name).items() for line in _entry(key, field, width))
    return "\n".join([fill(f"[{name}]  {getdoc(section)}", width), *entries]) + "\n"


def _names(name: str, width: int) -> str:
    first = f"[{name}]".ljust(_NAMES_INDENT)
    keys = " ".join(listed_fields(name))
    return fill(keys, width, initial_indent=first, subsequent_indent=" " * _NAMES_INDENT)


def _entry(key: str, field: FieldInfo, width: int) -> Iterator[str]:
    """One setting: its default on the left; meaning and allowed values on the right."""
    left = f"  {key} = {written(field.get_default(call_default_factory=True))}"
    indent = " " * _INDENT
    meaning = f"{field.description} ({expected(field)})"
    right = fill(meaning, width, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False).split("\n")
    if len(left) > _INDENT - 2:
        yield fill(left, width, subsequent_indent="    ")
    else:
        right[0] = left.ljust(_INDENT) + right[0].lstrip()
    yield from right
