"""`python -m hpctrain.doctor`, alone or under mpirun or srun: checks whether a job will work on this machine."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Sequence
from textwrap import fill

from hpctrain.base.printable import say
from hpctrain.doctor.checks import Finding, Status, diagnose, launcher
from hpctrain.doctor.diagnostics import Diagnostics, collect_diagnostics
from hpctrain.errors import EnvironmentProblem
from hpctrain.version import __version__

_USAGE = """\
usage: python -m hpctrain.doctor [--gpu]
       mpirun -n 8 python -m hpctrain.doctor [--gpu]
       srun python -m hpctrain.doctor [--gpu]

Checks Python, MPI with its transport and thread level, the launcher, the nodes, GPUs and Slurm for a job that is
started in the same way, and warns of known problems.

  --gpu  also sum an array in GPU memory on each path (nccl, cuda_aware, staged), compare with the sum of the hosts,
         and show the bandwidths, the GPU of each rank, and the path that jobs use

Exit codes: 0 the job will work, 2 it will not.
"""


def main(arguments: Sequence[str] | None = None) -> int:
    """Print one report for the whole job; return the exit code. All ranks."""
    arguments = sys.argv[1:] if arguments is None else arguments
    if arguments and set(arguments) <= {"-h", "--help"}:
        say(_USAGE, end="")
        return 0
    if set(arguments) - {"--gpu"}:
        say(f"hpctrain.doctor takes only --gpu, and was given {' '.join(arguments)}", file=sys.stderr)
        return EnvironmentProblem.exit_code
    found = collect_diagnostics()
    paths = gpu_paths(found) if arguments else [_untried(found)]
    if found.launcher.rank != 0:
        # Rank 0 prints for all, and its exit code becomes the launcher's; if another one failed first, the launcher
        # might end rank 0 before it has printed.
        return 0
    findings = [*diagnose(found), *paths]
    say(report(findings, min(shutil.get_terminal_size().columns, 120)))
    return EnvironmentProblem.exit_code if any(entry.status is Status.PROBLEM for entry in findings) else 0


def gpu_paths(found: Diagnostics) -> list[Finding]:
    """The findings of --gpu. All ranks."""
    if launcher(found)[0] is Status.PROBLEM:
        return [Finding("gpu paths", Status.WARNING, "not tested: the ranks cannot connect to each other")]
    from hpctrain.doctor.gpu_paths import try_paths
    from hpctrain.launch.world import init

    return try_paths(init())


def _untried(found: Diagnostics) -> Finding:
    reason = "--gpu tries them" if any(host.gpus for host in found.hosts) else "no GPU here"
    return Finding("gpu paths", Status.OK, f"not tested: {reason}")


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
