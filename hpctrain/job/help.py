"""The text of `python -m hpctrain.train --help`, made from the settings themselves."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from inspect import getdoc
from textwrap import fill

from pydantic.fields import FieldInfo

from hpctrain.job.describe import expected, sections, written

_USAGE = """\
usage: python -m hpctrain.train [JOB.toml] [section.key=value ...]
       python -m hpctrain.train --help | --version

Trains the model described in JOB.toml, or by default a small network on handwritten digits.

  mpirun -n 8 python -m hpctrain.train job.toml     on this machine, 8 ranks
  srun python -m hpctrain.train job.toml run.dir=runs/$SLURM_JOB_ID run.resume=auto
                                                    inside a Slurm job, which may be requeued
  python -m hpctrain.train job.toml                 a single rank
  python -m hpctrain.train run.local_ranks=4        on this machine, 4 ranks, without MPI

exit codes: 0 completed, 2 wrong input, 75 stopped and resumable, 1 any other failure
"""

_SETTINGS = """\
All settings with their defaults, written as in a job file, below the name of their section. On the command line, use
section.key=value, e.g. training.epochs=3 'model.hidden=[64, 32]'.
"""

_INDENT = 28  # where the right column begins


def train_help(width: int | None = None) -> str:
    """The whole text, in lines of at most `width` characters (default: the width of the terminal)."""
    width = max(width or min(shutil.get_terminal_size().columns, 120), _INDENT + 20)
    blocks = [_USAGE, fill(_SETTINGS, width) + "\n"]
    for name, section in sections().items():
        entries = (line for key, field in section.model_fields.items() for line in _entry(key, field, width))
        blocks.append("\n".join([fill(f"[{name}]  {getdoc(section)}", width), *entries]) + "\n")
    return "\n".join(blocks)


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
