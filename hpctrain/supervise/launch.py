"""`Launch`: one start of the ranks, by mpirun, srun or the local launcher."""

from __future__ import annotations

import shlex
import signal
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from hpctrain.errors import EnvironmentProblem
from hpctrain.launch.environment import LOCAL, for_launcher, supervised
from hpctrain.launch.supervision import Supervision
from hpctrain.supervise.nodes import step_options
from hpctrain.supervise.sweep import memory_of, sweep

# Where Open MPI 5 and 4 keep the files of their shared memory, which stay if the launcher is killed.
_BACKING = tuple(f"OMPI_MCA_{part}_backing_directory" for part in ("btl_sm", "btl_vader", "osc_sm"))
_SECONDS_TO_END = 2.0  # for a launcher that ends ranks on other nodes


@dataclass(frozen=True)
class Program:
    """What is launched.

    Attributes:
        launcher: its command without the number of ranks, or `LOCAL`.
        python: the command of each rank's Python, with its options.
        words: the arguments of Python.
        variables: for the environment of each rank.
        is_script: a user's script goes on after its run, unlike a job.
    """

    launcher: Sequence[str]
    python: Sequence[str]
    words: Sequence[str]
    variables: Mapping[str, str]
    is_script: bool


@dataclass(frozen=True)
class RankPlacement:
    """So many ranks on these nodes of a Slurm job, `per_node` on each; without nodes the launcher decides."""

    ranks: int
    nodes: tuple[str, ...] = ()
    per_node: int = 0


class Launch:
    """The processes of one start."""

    def __init__(
        self, name: str, files: Supervision, program: Program, placement: RankPlacement, *, is_standby: bool = False
    ) -> None:
        """Start them. `name`: of the supervisor. Raises EnvironmentProblem if there is no such launcher."""
        self.files, self.placement = files, placement
        self._name, self._is_local = name, program.launcher[0] == LOCAL
        variables = {**program.variables, **supervised(name, files.folder, files.launch, files.memory)}
        words = [*(["-m", "hpctrain.supervise.standby"] if is_standby else []), *program.words]
        environment = {**for_launcher(), **variables, **_slurm_variables(program, placement)}
        if self._is_local:
            command = [
                program.python[0],
                "-m",
                "hpctrain.local",
                "-n",
                str(placement.ranks),
                *program.python[1:],
                *words,
            ]
        else:
            memory = memory_of(name, files.launch)
            command = [*_launcher(program, placement), *_in_shell([*program.python, *words], variables, memory)]
        try:
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                env=environment,
                process_group=0,  # Ctrl-C reaches only the supervisor
                preexec_fn=lambda: signal.signal(signal.SIGUSR1, signal.SIG_IGN),  # it would kill what is starting
            )
        except OSError as error:
            raise EnvironmentProblem(f"{command[0]} cannot be started: {error.strerror}; see --launcher") from error

    def exit_code(self, seconds: float = 0.0) -> int | None:
        """That of the launcher, or the negative number of its signal; None if it is still running after `seconds`."""
        with suppress(subprocess.TimeoutExpired):
            return self._process.wait(seconds)
        return None

    def ask_to_stop(self) -> None:
        """All launchers pass this signal on."""
        self._process.send_signal(signal.SIGUSR1)

    def end(self) -> None:
        """End what is left on this node."""
        if not self._is_local:
            self._process.terminate()
            self.exit_code(_SECONDS_TO_END)
        self._process.kill()
        sweep(self._name, self.files.launch)
        self._process.wait()


def _is_srun(program: Program) -> bool:
    return Path(program.launcher[0]).name == "srun"


def _launcher(program: Program, placement: RankPlacement) -> list[str]:
    name, *options = program.launcher
    if _is_srun(program) and placement.nodes:
        return [name, *step_options(placement.nodes, placement.ranks), *options]
    return [name, "-n", str(placement.ranks), *options]


def _slurm_variables(program: Program, placement: RankPlacement) -> dict[str, str]:
    """A step on a lost node, or of a standby launch, holds cores. mpirun starts daemons on all nodes it sees."""
    variables, nodes = {"SLURM_OVERLAP": "1"}, placement.nodes
    if nodes and not _is_srun(program):
        variables |= dict.fromkeys(("SLURM_NODELIST", "SLURM_JOB_NODELIST"), ",".join(nodes))
        variables |= dict.fromkeys(("SLURM_NNODES", "SLURM_JOB_NUM_NODES"), str(len(nodes)))
        variables |= dict.fromkeys(("SLURM_NTASKS", "SLURM_NPROCS"), str(placement.ranks))
        variables["SLURM_TASKS_PER_NODE"] = f"{placement.per_node}(x{len(nodes)})"
    return variables


def _in_shell(command: Sequence[str], variables: Mapping[str, str], memory: Path) -> list[str]:
    """As one word: mpirun passes no variables to other hosts, and would take an argument ":" for its own."""
    backing = " ".join(f'{name}="${{{name}:-{memory}}}"' for name in _BACKING)
    lines = [
        'trap "" USR1',
        shlex.join(["export", *(f"{name}={value}" for name, value in variables.items())]),
        f"(umask 077 && mkdir -p {memory}) && export {backing}",
        shlex.join(["exec", *command]),
    ]
    return ["sh", "-c", "; ".join(lines)]
