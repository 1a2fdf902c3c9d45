"""The lines of a batch script that run the user's shell code: login files, `modules`, `setup`, `enter` and `python`.

That code gets a shell of its own. What it leaves for the job is its variables, exported functions, limits, umask and
folder. `user_shell.sbatch.in` has both sides of the exchange.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from pathlib import PurePath

from hpctrain.slurm.resources import SlurmResources
from hpctrain.slurm.site import Site
from hpctrain.slurm.template import filled, quoted

OWN_SHELL = (
    "# With -p above, options, functions and BASH_ENV of the submitting shell do not reach this one.",
    "set +eup",
    "unset TMOUT",
)
_CONDA_PYTHON = """\
# Login files may put conda's base first. Only modules and setup can choose another Python, if that has hpctrain.
case $(command -v {name}) in
{own}) ;;
"$hpctrain_python_at_login") export PATH={folder}:$PATH ;;
*) {name} -c 'import hpctrain' 2>/dev/null || export PATH={folder}:$PATH ;;
esac"""


def has_user_shell(site: Site) -> bool:
    """Whether the profile has code for one."""
    return bool(site.modules or site.setup or site.names_python)


def user_shell(batch: SlurmResources, site: Site, before: Sequence[str] = (), after: Sequence[str] = ()) -> list[str]:
    """Lines that define `run_setup`, `import_environment` and `end_setup`. `before` and `after` surround the set-up."""
    lines = [*before, *_setup(site), *after]
    end = "END_OF_SETUP"
    while any(end in line for line in lines):
        end += "_"
    words = {
        "END": end,
        "PYTHON": quoted(PurePath(batch.python).name),
        "LOGIN": " -l" if site.modules else "",  # in a batch shell the command `module` may be undefined
    }
    return [filled("user_shell.sbatch.in", {"LINES": lines}, words).removesuffix("\n")]


def in_place_of_this_shell(batch: SlurmResources, site: Site) -> list[str]:
    """For a script that ends with `exec`: lines that run the set-up, and take over all but its folder."""
    if not (site.modules or site.setup):
        return []
    before = ["set -a # the runs expand the variables of setup"] if site.names_python else []
    return [
        *user_shell(batch, site, before),
        "trap 'end_setup $?' EXIT",
        'run_setup || exit "$code"',
        "exec 242>/dev/fd/241 # unlike 241 it outlives this shell, so that the user's shell goes on waiting",
        'import_environment; eval "$user_variables"; eval "$user_functions" 2>/dev/null',
    ]


def python_in_path(batch: SlurmResources) -> Iterator[str]:
    """Lines, after the set-up, that make the job find the Python that has checked it."""
    python = PurePath(batch.python)
    if python.parent != PurePath("."):
        yield f"export PATH={quoted(str(python.parent))}:$PATH # the Python that has checked this job, and its mpirun"
    if batch.conda_programs:
        own = quoted(str(PurePath(batch.conda_programs, python)))
        yield _CONDA_PYTHON.format(name=quoted(python.name), own=own, folder=quoted(batch.conda_programs))


def _setup(site: Site) -> Iterator[str]:
    if site.modules:
        yield f"module load {quoted(*site.modules)}"
    code = "\n".join(site.setup)
    if re.search(r"\w *\(\)\s*\{|\bfunction ", code) and not re.search(r"\bERR\b", code):
        yield "set -E # failures in the functions below are logged too"  # a trap of the user would get them as well
    yield from site.setup
