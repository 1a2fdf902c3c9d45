"""`RunSlot`: the place of one run at a time, which is a part of a node, or several whole nodes."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Sequence
from dataclasses import dataclass

from hpctrain.errors import InputError
from hpctrain.launch.command import OVERSUBSCRIBE, is_srun, launch_command, node_variables, step_options
from hpctrain.launch.environment import for_launcher

# With these Slurm would choose the cores of a step, and steps that overlap might all get the same ones.
_CORE_VARIABLES = ("SLURM_CPUS_PER_TASK", "SRUN_CPUS_PER_TASK", "SLURM_TRES_PER_TASK")
# The options of the srun by which Open MPI 5 and 4, MPICH and Intel MPI start their daemons.
_OPTIONS_FOR_DAEMONS = (
    "PRTE_MCA_plm_slurm_args",
    "OMPI_MCA_plm_slurm_args",
    "HYDRA_LAUNCHER_EXTRA_ARGS",
    "I_MPI_HYDRA_BOOTSTRAP_EXEC_EXTRA_ARGS",
)


@dataclass(frozen=True)
class RunSlot:
    """So many ranks on part `part` of these nodes of a Slurm job; without nodes, of this machine."""

    ranks: int
    nodes: tuple[str, ...]
    part: int
    num_parts: int

    def supervisor(self, launcher: Sequence[str]) -> list[str]:
        """The command that supervises a run in this slot, up to its job."""
        bind = [sys.executable, "-m", "hpctrain.sweep.bind", str(self.part), str(self.num_parts)]
        command = [sys.executable, "-m", "hpctrain.supervise", "--no-standby"]
        command += [f"--ranks={self.ranks}", f"--min-ranks={self.ranks}"]
        words = [word for word in launch_command(launcher, has_threads=True) if not word.startswith("--cpus-per-task=")]
        if not self.nodes:
            return [*OVERSUBSCRIBE.split(), *bind, *command, f"--launcher={shlex.join(words)}"]
        per_node = self.ranks // len(self.nodes)
        variables = {**node_variables(self.nodes, self.ranks, per_node), "SLURM_NTASKS_PER_NODE": str(per_node)}
        if is_srun(launcher):
            words += [*step_options(self.nodes, self.ranks), "--cpu-bind=none"]
        else:
            # mpirun names no nodes to srun if it uses all that it sees, and Slurm would take the first of the job.
            inherited = for_launcher()
            for name in _OPTIONS_FOR_DAEMONS:
                variables[name] = f"{inherited.get(name, '')} --nodelist={','.join(self.nodes)}".strip()
        environment = [f"-u{name}" for name in _CORE_VARIABLES] + [f"{name}={text}" for name, text in variables.items()]
        return ["env", *environment, *command, f"--launcher={shlex.join([*words, *bind])}"]


def check_fit(ranks: int, ranks_per_run: int, num_nodes: int) -> None:
    """Raise InputError unless runs of this size fill the nodes."""
    if ranks % ranks_per_run:
        raise InputError(f"--ranks-per-run {ranks_per_run} must divide the {ranks} ranks of the sweep")
    if ranks % num_nodes:
        raise InputError(f"--ranks {ranks} must be a multiple of the {num_nodes} nodes of the Slurm job")
    per_node = ranks // num_nodes
    if per_node % ranks_per_run and ranks_per_run % per_node:
        raise InputError(
            f"--ranks-per-run {ranks_per_run} must divide the {per_node} ranks of a node, or be a multiple"
        )


def slots_of(ranks: int, ranks_per_run: int, nodes: Sequence[str]) -> list[RunSlot]:
    """Divide these nodes, or without any this machine. Raises InputError."""
    num_nodes = len(nodes) or 1
    check_fit(ranks, ranks_per_run, num_nodes)
    per_node = ranks // num_nodes
    num_parts = max(1, per_node // ranks_per_run)
    nodes_per_run = max(1, ranks_per_run // per_node)
    return [
        RunSlot(ranks_per_run, tuple(nodes[first : first + nodes_per_run]), part, num_parts)
        for part in range(num_parts)
        for first in range(0, num_nodes, nodes_per_run)
    ]
