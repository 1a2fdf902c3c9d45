"""`Launch`: one start of the ranks, by mpirun, srun or the local launcher."""

from __future__ import annotations

import os
import select
import shlex
import signal
import socket
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from threading import Thread

from hpctrain.errors import EnvironmentProblem
from hpctrain.launch.command import (
    MAPPING_POLICY,
    in_container,
    in_shell,
    is_srun,
    launch_command,
    local_arguments,
    node_variables,
)
from hpctrain.launch.environment import (
    LAUNCH,
    LOCAL,
    for_launcher,
    hash_seed_variable,
    job_gpus_variable,
    slurm_cores_per_rank,
    supervised,
)
from hpctrain.launch.interpreter import Interpreter, plan_options
from hpctrain.launch.launcher_group import terminate_group
from hpctrain.launch.step_gpus import StepGpus
from hpctrain.launch.supervision import Supervision
from hpctrain.launch.write_journal import journal_options
from hpctrain.slurm.ranks_python import starts_container
from hpctrain.supervise.sweep import memory_of, sweep

# Where Open MPI 5 and 4 keep the files of their shared memory, which stay if the launcher is killed.
_BACKING = tuple(f"OMPI_MCA_{part}_backing_directory" for part in ("btl_sm", "btl_vader", "osc_sm"))
_SECONDS_TO_END = 2.0  # for a launcher that ends ranks on other nodes
_STANDBY = ("-m", "hpctrain.supervise.standby")
_IMPORT_TEST = "try: import hpctrain.job.settings\nexcept (ImportError, SyntaxError): raise SystemExit(3)"
_NOT_IMPORTED = (3, 126, 127)  # the others are the shell's, for a program that it cannot run
_SECONDS_TO_IMPORT = 120.0
_GPU_DRIVERS = ("/dev/nvidiactl", "/dev/kfd", "/dev/dxg")


@dataclass(frozen=True)
class Program:
    """What is launched.

    Attributes:
        launcher: its command without the number of ranks, or `LOCAL`.
        interpreter: the Python of each rank.
        words: the arguments of Python.
        variables: for the environment of each rank.
        is_script: a user's script goes on after its run, unlike a job.
        job_text: see `Orders`.
        options: of Python, which a script has.
        checks: lines of shell that run before it, in its container.
        arguments: of the supervisor, with which it can be started again.
        journal: the folder in which the ranks note the files that they write, for a sweep.
    """

    launcher: Sequence[str]
    interpreter: Interpreter
    words: Sequence[str]
    variables: Mapping[str, str]
    is_script: bool
    job_text: str | None = None
    options: Sequence[str] = ()
    checks: Sequence[str] = ()
    arguments: Sequence[str] = ()
    journal: Path | None = None

    def rank_command(self, command: Sequence[str], before: Sequence[str] = ()) -> list[str]:
        """What the launcher starts for this command, after the lines of shell `before`."""
        if self.interpreter.enter or starts_container(self.launcher):
            return [*self.interpreter.enter, *in_container(shlex.join(command), before)]
        return in_shell(shlex.join(command), before)


@dataclass(frozen=True)
class RankPlacement:
    """So many ranks on these nodes of a Slurm job, `per_node` on each; without nodes the launcher decides."""

    ranks: int
    nodes: tuple[str, ...] = ()
    per_node: int = 0


class Launch:
    """The processes of one start."""

    _stdin = subprocess.DEVNULL

    def __init__(
        self, name: str, files: Supervision, program: Program, placement: RankPlacement, *, is_standby: bool = False
    ) -> None:
        """Start them. `name`: of the supervisor. Raises EnvironmentProblem if there is no such launcher."""
        self.files, self.placement = files, placement
        self._name, self._is_local = name, program.launcher[0] == LOCAL
        variables = {
            **program.variables,
            **job_gpus_variable(),
            **hash_seed_variable(),
            **supervised(name, files.folder, files.launch, files.memory),
        }
        self._first_launch = files.launch
        command = self._command(program, variables, is_standby=is_standby)
        # Open MPI 5 ends its banners with a NUL byte, for which grep takes a log for a binary file.
        is_filtered = not (self._is_local or is_srun(program.launcher)) and Path("/dev/stderr").is_file()
        reader, writer = os.pipe()
        self._copier = Thread(target=_copy_without_nul, args=(reader,), daemon=True)
        try:
            self._process = subprocess.Popen(
                command,
                stdin=self._stdin,
                stdout=writer if is_filtered and os.path.sameopenfile(1, 2) else None,  # keeps the order of lines
                stderr=writer if is_filtered else None,
                env=_environment(program, placement) | variables,
                process_group=0,  # Ctrl-C reaches only the supervisor
                preexec_fn=lambda: signal.signal(signal.SIGUSR1, signal.SIG_IGN),  # it would kill what is starting
            )
        except OSError as error:
            options = "--enter and --python" if self._is_local else "--launcher"
            raise EnvironmentProblem(f"{command[0]} cannot be started: {error.strerror}; see {options}") from error
        finally:
            os.close(writer)
            self._copier.start()

    def _command(self, program: Program, variables: Mapping[str, str], *, is_standby: bool) -> list[str]:
        interpreter, ranks = program.interpreter, self.placement.ranks
        python, options = interpreter.split_options()
        command = [*python, *plan_options(ranks, LAUNCH), *journal_options(program.journal)]
        command += local_arguments(ranks) if self._is_local else ()
        command += [*options, *program.options, *(_STANDBY if is_standby else ()), *program.words]
        if self._is_local and not interpreter.enter:
            return command
        lines = [*program.checks, *_lines_before_python(variables, memory_of(self._name, self.files.launch))]
        launcher = [] if self._is_local else _launcher(program, self.placement)
        # As one word: mpirun passes no variables to other hosts, and would take an argument ":" for its own.
        return [*launcher, *program.rank_command(command, lines)]

    def exit_code(self, seconds: float = 0.0) -> int | None:
        """That of the launcher, or the negative number of its signal; None if it is still running after `seconds`."""
        with suppress(subprocess.TimeoutExpired):
            return self._process.wait(seconds)
        return None

    def end(self) -> None:
        """End what is left on this node."""
        if not self._is_local and self._process.poll() is None:
            terminate_group(self._process, _SECONDS_TO_END)
        self._process.kill()
        sweep(self._name, self._first_launch)
        self._process.wait()
        self._copier.join(_SECONDS_TO_END)


class ForkServer(Launch):
    """A standby launch that forks local ranks, again and again: its imports take cores from training only once."""

    def __init__(self, name: str, files: Supervision, program: Program, placement: RankPlacement) -> None:
        self._socket, other_end = socket.socketpair()
        self._code: int | None = None
        with other_end:
            self._stdin = other_end.fileno()
            super().__init__(name, files, program, placement)

    @staticmethod
    def can_start(program: Program) -> bool:
        """Not beside a GPU: an import may open its driver, which then fails in a forked process."""
        is_here = program.launcher[0] == LOCAL and not program.interpreter.enter
        return is_here and not any(Path(driver).exists() for driver in _GPU_DRIVERS)

    def _command(self, program: Program, variables: Mapping[str, str], *, is_standby: bool) -> list[str]:
        python = [*program.interpreter.command, *program.options]
        return [*python, *_STANDBY, "--fork", str(self.placement.ranks), *program.words]

    def fork(self) -> None:
        """Start the ranks of the launch of `files`."""
        with suppress(OSError):  # `exit_code` tells that it has ended
            self._socket.send(b"%d" % self.files.launch)

    def exit_code(self, seconds: float = 0.0) -> int | None:
        """That of its ranks, or its own."""
        if self._code is None and select.select([self._socket], [], [], seconds)[0]:
            try:
                self._code = int(self._socket.recv(32))
            except (OSError, ValueError):
                self._code = self._process.wait()
        return self._code

    def end_ranks(self) -> bool:
        """Returns whether it can start others."""
        sweep(self._name, self._first_launch, spared=self._process.pid)
        has_answered, self._code = self.exit_code(_SECONDS_TO_END) is not None, None
        return has_answered and self._process.poll() is None

    def end(self) -> None:
        """End it with its ranks."""
        super().end()
        self._socket.close()


def lacks_hpctrain(program: Program, placement: RankPlacement) -> bool:
    """Whether the Python of some rank does not exist, or cannot import hpctrain. A launch finds that out."""
    interpreter = program.interpreter
    launcher = [] if program.launcher[0] == LOCAL else _launcher(program, placement)
    test = program.rank_command([*interpreter.command, "-c", _IMPORT_TEST])
    with suppress(OSError, subprocess.TimeoutExpired):
        done = subprocess.run(
            [*launcher, *test],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            env=_environment(program, placement),
            timeout=_SECONDS_TO_IMPORT,
        )
        return done.returncode in _NOT_IMPORTED
    return False


def _copy_without_nul(reader: int) -> None:
    while output := os.read(reader, 2**16):
        with suppress(OSError):  # a full disk must not block the ranks
            os.write(2, output.replace(b"\0", b""))
    os.close(reader)


def _environment(program: Program, placement: RankPlacement) -> dict[str, str]:
    environment = {**for_launcher(), **_slurm_variables(program, placement)}
    if len(placement.nodes) > 1 and environment.get(MAPPING_POLICY) == ":oversubscribe":
        del environment[MAPPING_POLICY]
    return environment


def _launcher(program: Program, placement: RankPlacement) -> list[str]:
    cores = slurm_cores_per_rank(placement.ranks)
    gpus = StepGpus.of(program.launcher)
    command = launch_command(
        program.launcher,
        str(placement.ranks),
        nodes=placement.nodes,
        has_threads=cores > 1,
        srun_options=[f"--cpus-per-task={cores}", *gpus.srun_options] if cores else gpus.srun_options,
    )
    return [*gpus.env, *command]


def _slurm_variables(program: Program, placement: RankPlacement) -> dict[str, str]:
    """A step on a lost node, or of a standby launch, holds cores. mpirun starts daemons on all nodes it sees."""
    variables, nodes = {"SLURM_OVERLAP": "1"}, placement.nodes
    if nodes and not is_srun(program.launcher):
        variables |= node_variables(nodes, placement.ranks, placement.per_node)
    return variables


def _lines_before_python(variables: Mapping[str, str], memory: Path) -> list[str]:
    backing = " ".join(f'{name}="${{{name}:-{memory}}}"' for name in _BACKING)
    root = memory.parent
    return [
        'trap "" USR1',
        shlex.join(["export", *(f"{name}={value}" for name, value in variables.items())]),
        # Others see the name in this command line, and could be the first to create it on a node.
        f"mkdir -m 700 {root} 2>/dev/null",
        f"if [ -L {root} ] || {{ [ -e {root} ] && [ ! -O {root} ]; }}",
        f'then echo "hpctrain: {root} on $(uname -n) belongs to another user" >&2; exit 2; fi',
        f"(umask 077 && mkdir -p {memory}) && export {backing}",
    ]
