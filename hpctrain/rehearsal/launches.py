"""`RehearsedProgram`: launches the ranks of a job or a script, and ends them if they hang."""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path

from hpctrain.base.printable import shell_line
from hpctrain.errors import Preempted
from hpctrain.launch.command import (
    OVERSUBSCRIBE,
    find_mpirun,
    in_container,
    in_shell,
    is_srun,
    launch_command,
    local_arguments,
    needs_shell,
)
from hpctrain.launch.environment import LOCAL, REHEARSAL, for_launcher, hash_seed_variable, slurm_nodes
from hpctrain.launch.interpreter import Interpreter, plan_options
from hpctrain.launch.rehearsal_orders import RehearsalOrders
from hpctrain.launch.step_gpus import StepGpus
from hpctrain.rehearsal.recording import Recording

_RANK = ("-m", "hpctrain.services.recording")
_SECONDS_TO_END = 10
_SHOWN_LINES = 16


@dataclass(frozen=True)
class LaunchResult:
    """How a launch has ended.

    Attributes:
        recording: with the earlier launches in its folder.
        code: the exit code; None if it hung.
        failure: what went wrong, such as "exit code 1 after step 3"; empty if it completed, or stopped as ordered.
        output: its last lines.
    """

    recording: Recording
    code: int | None
    failure: str
    output: Sequence[str]


def default_launcher(interpreter: Interpreter) -> str:
    """The mpirun of this Python; without one, srun in an allocation; else local ranks."""
    if not interpreter.is_this_one:
        return "srun" if slurm_nodes() else LOCAL
    if find_spec("mpi4py") is None:
        return LOCAL
    return find_mpirun() or ("srun" if slurm_nodes() else LOCAL)


@dataclass(frozen=True)
class RehearsedProgram:
    """A job or a script.

    Attributes:
        launcher: "local", or a command with its options.
        words: the script or the module, with its arguments.
        timeout: the seconds without a step after which a launch counts as hung.
        variables: for the environment of the ranks.
        interpreter: their Python.
        options: of Python, for this program.
        source: the file of a script, if it is known.
    """

    launcher: Sequence[str]
    words: Sequence[str]
    timeout: float
    variables: Mapping[str, str] = field(default_factory=dict)
    interpreter: Interpreter = field(default_factory=Interpreter)
    options: Sequence[str] = ()
    source: Path | None = None

    def command(self, ranks: int, orders_file: Path) -> list[str]:
        """Variables are part of the command: a rank to which a launcher did not pass them would open the real run."""
        variables = {**self.variables, **hash_seed_variable(), REHEARSAL: str(orders_file), "PYTHONUNBUFFERED": "1"}
        enter, (python, options) = self.interpreter.enter, self.interpreter.split_options()
        start = ["env", *(f"{name}={value}" for name, value in variables.items())]
        start += [*python, *plan_options(ranks, REHEARSAL)]
        words = [*self.options, *_RANK, *self.words]
        is_local = self.launcher[0] == LOCAL
        of_rank = [*start, *(local_arguments(ranks) if is_local else ()), *options, *words]
        if enter:
            of_rank = [*enter, *in_container(shlex.join(of_rank))]
        elif needs_shell(of_rank) and not is_local:
            of_rank = in_shell(shell_line(of_rank))
        if is_local:
            return of_rank
        nodes = slurm_nodes()
        gpus = StepGpus.of(self.launcher)
        launcher = launch_command(
            self.launcher, str(ranks), nodes=nodes[:ranks], has_threads=True, srun_options=gpus.srun_options
        )
        if len(nodes) < 2 and not is_srun(self.launcher):
            launcher = [*shlex.split(OVERSUBSCRIBE), *launcher]
        return [*gpus.env, *launcher, *of_rank]

    def launch(self, ranks: int, orders: RehearsalOrders) -> LaunchResult:
        """Run it to its end."""
        orders_file = orders.write()
        log = orders_file.with_name(f"output-{len(list(orders_file.parent.glob('*.log'))) + 1}.log")
        process = start_process(self.command(ranks, orders_file), log)
        try:
            code = self._wait(process, orders.recording)
            output = _last_lines(log)  # before a launcher reports that it was ended
        finally:
            _end(process)
        recording = Recording.read(orders.recording)
        last = next(reversed(recording.steps), None)
        when = f"after {last}" if last else "before the first step"
        if not recording.facts:
            when = "before a run was opened"
        failure = ""
        if code is None:
            failure = f"no progress for {self.timeout:g} s (--timeout) {when}"
        elif code and not (code == Preempted.exit_code and orders.stop_step):
            failure = f"exit code {code} {when}"
        return LaunchResult(recording, code, failure, output)

    def _wait(self, process: subprocess.Popen[bytes], recording: Path) -> int | None:
        size = 0
        deadline = time.monotonic() + self.timeout
        while time.monotonic() < deadline:
            with suppress(subprocess.TimeoutExpired):
                return process.wait(1)
            if recording.exists() and recording.stat().st_size != size:
                size = recording.stat().st_size
                deadline = time.monotonic() + self.timeout
        return None


def start_process(command: Sequence[str], log: Path) -> subprocess.Popen[bytes]:
    """Start it in a session of its own, so that it can be ended with its children."""
    with log.open("wb") as file:
        return subprocess.Popen(
            command, env=for_launcher(), stdin=subprocess.DEVNULL, stdout=file, stderr=file, start_new_session=True
        )


def _end(process: subprocess.Popen[bytes]) -> None:
    for number in (signal.SIGTERM, signal.SIGKILL):  # a launcher passes the first on to other nodes
        if process.poll() is None:
            with suppress(ProcessLookupError, subprocess.TimeoutExpired):
                os.killpg(process.pid, number)
                process.wait(_SECONDS_TO_END)


def _last_lines(log: Path) -> list[str]:
    """Without the boxes that Open MPI prints after the cause of a failure, unless there is nothing else."""
    text = log.read_text(encoding="utf-8", errors="replace").replace("\0", "")  # Open MPI ends a box with that
    outside_boxes = re.sub(r"(?ms)^-{74}$.*?^-{74}$", "", text).strip()
    return [line for line in (outside_boxes or text).splitlines() if line.strip()][-_SHOWN_LINES:]
