"""`python -m hpctrain.doctor`, alone or under mpirun or srun: checks whether a job will work on this machine."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Sequence
from textwrap import fill

from hpctrain.doctor.checks import Finding, Status, diagnose
from hpctrain.doctor.diagnostics import Diagnostics, collect_diagnostics
from hpctrain.errors import EnvironmentProblem
from hpctrain.launch.cuda_probe import prove_cuda_aware
from hpctrain.printable import say
from hpctrain.version import __version__

_USAGE = """\
usage: python -m hpctrain.doctor
       mpirun -n 8 python -m hpctrain.doctor
       srun python -m hpctrain.doctor

Checks Python, MPI with its transport and thread level, the launcher, the nodes, GPUs and Slurm for a job that is
started in the same way, and warns of known problems.
Exit codes: 0 the job will work, 2 it will not.
"""


def main(arguments: Sequence[str] | None = None) -> int:
    """Print one report for the whole job; return the exit code. All ranks."""
    arguments = sys.argv[1:] if arguments is None else arguments
    if arguments and set(arguments) <= {"-h", "--help"}:
        say(_USAGE, end="")
        return 0
    if arguments:
        say(f"hpctrain.doctor takes no arguments, and was given {' '.join(arguments)}", file=sys.stderr)
        return EnvironmentProblem.exit_code
    found = collect_diagnostics()
    if found.launcher.rank != 0:
        # Rank 0 prints for all, and its exit code becomes the launcher's; if another one failed first, the launcher
        # might end rank 0 before it has printed.
        return 0
    findings = [*diagnose(found), gpu_buffers(found)]
    say(report(findings, min(shutil.get_terminal_size().columns, 120)))
    return EnvironmentProblem.exit_code if any(entry.status is Status.PROBLEM for entry in findings) else 0


def gpu_buffers(found: Diagnostics) -> Finding:
    """The values of comm.device_path that work, by a test on the first GPU of this node."""
    name = "gpu buffers"
    if not found.hosts[0].gpus:
        return Finding(name, Status.OK, "not tested: no GPU here")
    has_cupy = any(package.startswith("cupy") for package in found.packages)
    nccl = "nccl where every rank has a GPU of its own" if has_cupy else "no nccl without CuPy"
    try:
        prove_cuda_aware(0)
    except EnvironmentProblem as problem:
        return Finding(name, Status.OK, f"staged; {nccl}; not cuda_aware: {problem}")
    return Finding(name, Status.OK, f"staged; {nccl}; cuda_aware, tested with a message")


def report(findings: Sequence[Finding], width: int) -> str:
    """The findings as an aligned table in lines of at most `width` characters, and a verdict."""
    column = max(len(entry.name) for entry in findings)
    lines = [f"hpctrain {__version__}", ""]
    for entry in findings:
        left = f"  {entry.status.value:<8} {entry.name:<{column}}  "
        indent = " " * len(left)
        lines.append(left + fill(entry.words, max(width, 60), initial_indent=indent, subsequent_indent=indent).lstrip())
    counts = {status: sum(entry.status is status for entry in findings) for status in Status}
    verdict = "something here will not work" if counts[Status.PROBLEM] else "ready"
    numbers = [
        f"{count} {status.value}{'s' if count > 1 else ''}"
        for status, count in counts.items()
        if count and status is not Status.OK
    ]
    return "\n".join([*lines, "", ", ".join([verdict, *numbers])])


if __name__ == "__main__":
    sys.exit(main())
