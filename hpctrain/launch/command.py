"""The commands that start ranks, for batch scripts, the supervisor and studies: mpirun, srun, or local ranks."""

from __future__ import annotations

import re
import shutil
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

LAUNCHERS = {
    "mpirun": ("mpirun",),
    "srun": ("srun",),
    "srun-pmix": ("srun", "--mpi=pmix"),
    "srun-pmi2": ("srun", "--mpi=pmi2"),
}

# Open MPI refuses more ranks than cores, by the first variable in version 5 and by the second before. In a job of
# several nodes the first would keep all ranks on one of them.
MAPPING_POLICY = "PRTE_MCA_rmaps_default_mapping_policy"
OVERSUBSCRIBE = f"env {MAPPING_POLICY}=:oversubscribe OMPI_MCA_rmaps_base_oversubscribe=1"
ALLOW_ROOT = "OMPI_ALLOW_RUN_AS_ROOT=1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1"
ROOT_REFUSED = f"mpirun refuses to run as root: set {' and '.join(ALLOW_ROOT)}"

_BINDING = re.compile("--?(bind-to|map-by)")
_MOST_EVALUATIONS = 2
_OWN_NAME = "name=${0##*[!eval]*}"  # empty, unless the shell is called eval
_SPECIAL = re.compile(r"[^\w\\./=:,+\x80-\U0010ffff-]")
_PLAIN = re.compile(r"(?!-.*mca)[\w./=,+-]+")


def launch_command(
    launcher: Sequence[str],
    ranks: str = "",
    *,
    nodes: Sequence[str] = (),
    has_threads: bool = False,
    srun_options: Sequence[str] = (),
    quote: Callable[[str], str] = str,
) -> list[str]:
    """The words before the program of the ranks.

    Args:
        launcher: a name of `LAUNCHERS` or any program, with the user's options. It may be a result of this function
            without `ranks`, which is what a batch script gives to the supervisor.
        ranks: their number, or what stands for it in a shell; empty: left to the launcher.
        nodes: those of the Slurm job on which srun starts the ranks; empty: any.
        has_threads: whether a rank is to use several cores.
        srun_options: what srun does not take over from its job.
        quote: applied to the words of `launcher`, for a line of shell.
    """
    name, *options = launcher
    program, *plugin = LAUNCHERS.get(name, (name,))
    words = [quote(program), *plugin]
    if nodes and is_srun(launcher):
        words += step_options(nodes, int(ranks))
    elif ranks:
        words += ["-n", ranks]
    if is_srun(launcher):
        # Without --wait, srun lets ranks wait forever for one that was killed.
        words += [option for option in ("--wait=30", *srun_options) if option not in options]
    elif Path(program).name == "mpirun" and has_threads and not any(map(_BINDING.match, options)):
        words += ["--bind-to", "none"]  # a rank may use all its cores, and not just the first
    return [*words, *map(quote, options)]  # the user's come last, because srun takes the last value of an option


def local_arguments(ranks: int) -> list[str]:
    """The arguments of Python that run those after them as so many ranks, without MPI."""
    return ["-m", "hpctrain.local", "-n", str(ranks)]


def step_options(nodes: Sequence[str], ranks: int) -> list[str]:
    """The options of srun for so many tasks on these nodes."""
    return [f"--nodelist={','.join(nodes)}", f"--nodes={len(nodes)}", f"--ntasks={ranks}"]


def node_variables(nodes: Sequence[str], ranks: int, per_node: int) -> dict[str, str]:
    """The variables with which mpirun takes these nodes for the whole Slurm job."""
    return {
        **dict.fromkeys(("SLURM_NODELIST", "SLURM_JOB_NODELIST"), ",".join(nodes)),
        **dict.fromkeys(("SLURM_NNODES", "SLURM_JOB_NUM_NODES"), str(len(nodes))),
        **dict.fromkeys(("SLURM_NTASKS", "SLURM_NPROCS"), str(ranks)),
        "SLURM_TASKS_PER_NODE": f"{per_node}(x{len(nodes)})",
    }


def is_srun(launcher: Sequence[str]) -> bool:
    """Whether this command is srun, by any of its names."""
    program = LAUNCHERS.get(launcher[0], launcher)[0]
    return Path(program).name == "srun"


def find_mpirun(python: Path = Path(sys.executable)) -> str | None:
    """The mpirun installed with this Python, which belongs to its MPI; else the first in PATH, which modules set."""
    beside = python.with_name("mpirun")
    return str(beside) if beside.exists() else shutil.which("mpirun")


def needs_shell(arguments: Sequence[str]) -> bool:
    """Whether mpirun might take one of a program's arguments, such as ":", for its own."""
    return not all(map(_PLAIN.fullmatch, arguments))


def in_shell(command: str, before: Sequence[str] = ()) -> list[str]:
    """A rank's command as one word, which no launcher interprets. The lines `before` run first, on the rank's node."""
    return ["sh", "-c", "; ".join([*before, f"exec {command}"])]


def in_container(command: str, before: Sequence[str] = ()) -> list[str]:
    """`in_shell`, in words that mean the same after `enter` has handed them to a shell once or twice more.

    `singularity run` does so in an image that was made from Docker, and so does a wrapper with `eval "$@"`. No quoting
    suits both that and `exec "$@"`. So the script is a call of printf without spaces, which gives the real one. If a
    shell on the way makes that call, `sh` gets the result. Otherwise `sh` makes it, knows that by its name, and
    evaluates the result. Further words reach `command` as "$@".
    """
    script = f"eval$IFS\"$(printf$IFS'{_for_printf(in_shell(command, before)[-1])}')\""
    for _ in range(_MOST_EVALUATIONS):
        script = f"$({_OWN_NAME};printf$IFS${{name:+'eval\\040'}}'{_for_printf(script)}')"
    return ["sh", "-c", script, "eval"]


def _for_printf(text: str) -> str:
    """A format that gives this text, and has none of its special characters."""
    return _SPECIAL.sub(lambda found: f"\\{ord(found[0]):03o}", text.replace("\\", "\\\\"))
