"""`RunSlot`: the place of one run at a time, which is a part of a node, or several whole nodes."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Sequence
from dataclasses import dataclass

from hpctrain.errors import InputError
from hpctrain.launch.command import OVERSUBSCRIBE, is_srun, launch_command, node_variables, step_options
from hpctrain.launch.environment import slurm_node, slurm_nodes
from hpctrain.launch.interpreter import Interpreter
from hpctrain.launch.step_gpus import StepGpus, without_gpu_options
from hpctrain.slurm.ranks_python import starts_container

# With these Slurm would choose the cores of a step, and steps that overlap might all get the same ones.
_CORE_VARIABLES = ("SLURM_CPUS_PER_TASK", "SRUN_CPUS_PER_TASK", "SLURM_TRES_PER_TASK", "SLURM_CPUS_PER_GPU")


@dataclass(frozen=True)
class RunSlot:
    """So many ranks on part `part` of these nodes of a Slurm job; without nodes, of this machine."""

    ranks: int
    nodes: tuple[str, ...]
    part: int
    num_parts: int

    def supervisor(self, launcher: Sequence[str], interpreter: Interpreter, gpus: StepGpus) -> list[str]:
        """The command that supervises a run in this slot, up to its job. Without a `launcher`, it has its default."""
        # The binding precedes `enter`. But after srun --environment or the like, this Python may be out of reach.
        python = interpreter.command if starts_container(launcher) and not interpreter.enter else [sys.executable]
        bind = [*python, "-m", "hpctrain.sweep.bind", str(self.part), str(self.num_parts)]
        command = [sys.executable, "-m", "hpctrain.supervise", "--no-standby"]
        command += [f"--ranks={self.ranks}", f"--min-ranks={self.ranks}"]
        if interpreter.enter:
            command.append(f"--enter={shlex.join(interpreter.enter)}")
        if interpreter.python:
            command.append(f"--python={shlex.join(interpreter.python)}")
        if not launcher:
            return [*bind, *command]
        words = [word for word in launch_command(launcher, has_threads=True) if not word.startswith("--cpus-per-task=")]
        if not self.nodes:
            return [*OVERSUBSCRIBE.split(), *bind, *command, f"--launcher={shlex.join(words)}"]
        per_node = self.ranks // len(self.nodes)
        seen = list(self.nodes)
        if is_srun(launcher):
            words = without_gpu_options(words)
            words += [*step_options(self.nodes, self.ranks), "--cpu-bind=none", *gpus.srun_options]
        else:
            # Open MPI names the nodes of its daemons to srun only if its own is among those it sees. Otherwise Slurm
            # takes the first nodes of the job, so on a login node mpirun must see them all.
            further = [slurm_node()] if slurm_node() in slurm_nodes() else slurm_nodes()
            seen += [node for node in further if node not in self.nodes]
            words += ["--host", ",".join(f"{node}:{per_node}" for node in self.nodes)]
        variables = node_variables(seen, self.ranks, per_node)
        variables["SLURM_NTASKS_PER_NODE"] = str(per_node)
        # The supervisor reads this list, and would take further nodes for spares. mpirun reads SLURM_NODELIST.
        variables["SLURM_JOB_NODELIST"] = ",".join(self.nodes)
        environment = [f"-u{name}" for name in _CORE_VARIABLES] + [f"{name}={text}" for name, text in variables.items()]
        return [*gpus.env, "env", *environment, *command, f"--launcher={shlex.join([*words, *bind])}"]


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
