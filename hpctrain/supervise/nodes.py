"""`AllocatedNodes`: the nodes of the Slurm job in which a supervisor runs, and which of them still answer."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from hpctrain.launch.environment import for_launcher, slurm_job_id, slurm_node

_SECONDS_TO_ANSWER = 20.0
_STEPS_AT_ONCE = 16
_NAME_OF_NODE = ("printenv", "SLURMD_NODENAME")


class AllocatedNodes:
    """Outside of a Slurm job it has no nodes.

    Attributes:
        nodes: those that are not lost, in Slurm's order.
    """

    def __init__(self, name: str, nodes: Sequence[str]) -> None:
        """`name`: of the supervisor."""
        self._name = name
        self.nodes = list(nodes)

    def sweep(self, launch: int | None) -> list[str]:
        """Run `sweep.py` on the nodes, as a `test`."""
        arguments = [self._name] if launch is None else [self._name, str(launch)]
        return self.test([sys.executable, "-m", "hpctrain.supervise.sweep", *arguments])

    def test(self, command: Sequence[str] = _NAME_OF_NODE) -> list[str]:
        """Returns the nodes that are lost, and drops them. `command` prints the name of its node.

        If none answers, the fault is Slurm's, or the job is being ended: then none counts as lost.
        """
        if self.nodes in ([], [slurm_node()]):
            return []
        answered = _answers(command, self.nodes)
        # A step may fail as a whole for one node. And a node on which Python is slow to start is not lost.
        alone = ["sh", "-c", f'{shlex.join(_NAME_OF_NODE)}; exec "$@"', "sh", *command]
        with ThreadPoolExecutor(_STEPS_AT_ONCE) as pool:
            silent = [[node] for node in self.nodes if node not in answered]
            answered = answered.union(*pool.map(partial(_answers, alone), silent))
        lost = [node for node in self.nodes if node not in answered] if answered else []
        self.nodes = [node for node in self.nodes if node not in lost]
        return lost

    def is_preempted(self) -> bool:
        """At a preemption Slurm sends TERM to the ranks some time before the batch script."""
        job = slurm_job_id() if self.nodes else None
        return job is not None and bool(re.search(r" PreemptTime=\d", _output(["scontrol", "show", "job", job])))


def _answers(command: Sequence[str], nodes: Sequence[str]) -> set[str]:
    step = ["srun", "--overlap", "--mpi=none", "--ntasks-per-node=1", *step_options(nodes, len(nodes))]
    return set(nodes) & set(_output([*step, *command]).split())


def step_options(nodes: Sequence[str], ranks: int) -> list[str]:
    """Those of srun for so many ranks on these nodes."""
    return [f"--nodelist={','.join(nodes)}", f"--nodes={len(nodes)}", f"--ntasks={ranks}"]


def _output(command: Sequence[str]) -> str:
    """What it prints in time."""
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=_SECONDS_TO_ANSWER, env=for_launcher()
        )
    except subprocess.TimeoutExpired as late:
        return (late.stdout or b"").decode(errors="replace")
    except OSError:
        return ""
    return done.stdout.decode(errors="replace")
