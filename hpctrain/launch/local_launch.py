"""Local launcher: starts ranks on this machine without MPI, passes signals on, and ends all ranks when one fails.

Imports no NumPy, which reads the number of its threads when it loads.
"""

from __future__ import annotations

import ctypes
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from hpctrain.base.printable import say
from hpctrain.comm.local.exit_status import describe_exit
from hpctrain.comm.local.memory import LocalProcess, MappedMemory, create
from hpctrain.errors import InputError, Preempted
from hpctrain.launch.environment import become_local_process, with_hash_seed, with_local_process
from hpctrain.launch.preload import preload_for_fork
from hpctrain.launch.startup import count_launcher, process_age_seconds
from hpctrain.launch.supervision import tell_failure
from hpctrain.launch.write_journal import journal_of_process, journal_options
from hpctrain.resilience.stop_request import SIGNALS

SECONDS_FOR_THE_OTHERS = 3.0
"""Time from the failure of one rank until the others are killed, in which they can still print messages."""

_BEAT = 0.5  # seconds between checks, because another thread may receive the signal about a child
_PASSED_ON = (*SIGNALS, signal.SIGUSR2)
_WATCHED = (*_PASSED_ON, signal.SIGTSTP, signal.SIGCHLD)
_PR_SET_PDEATHSIG = 1  # Linux's sys/prctl.h

_CRASH = "A crash in compiled code: PYTHONFAULTHANDLER=1 shows where"
# Advice by the signal that killed a rank.
_HINTS = {
    -signal.SIGKILL: "Probably out of memory: see dmesg, and the memory limit of the container or job",
    -signal.SIGBUS: "Probably out of shared memory: see df /dev/shm, and the memory limit",
    -signal.SIGILL: "Some package was compiled for another processor",
    -signal.SIGSEGV: _CRASH,
    -signal.SIGABRT: _CRASH,
    -signal.SIGFPE: _CRASH,
}


def run_local_ranks(command: Sequence[str], size: int) -> int:
    """Start `command` as `size` ranks, and wait for all of them; return the exit code of the job.

    It is 0 if all ranks end with 0, else the exit code of the rank that failed first, or 1 if a signal killed it.
    Standard error names that rank, unless the rank has printed the reason itself. Call it from the main thread. Raises
    EnvironmentProblem without shared memory.
    """
    ranks = _launch(command, size)
    assert ranks
    return ranks.report()


def start_local_ranks(words: Sequence[str], size: int, imports: Sequence[str], threads: int = 0) -> int | None:
    """The same for `python WORDS`. If possible, the ranks are forked from this process after it has made `imports`.

    In each of those it returns None, and the caller runs the program. `threads` is run.threads.
    """
    command = [sys.executable, *journal_options(journal_of_process()), *words]
    if not preload_for_fork(imports, size, threads):
        return run_local_ranks(command, size)
    age = process_age_seconds()
    if ranks := _launch(None, size):
        return ranks.report()
    count_launcher(age)
    sys.orig_argv = command
    return None


def fork_local_ranks(size: int) -> int | None:
    """The same with copies of this process, in each of which it returns None. It prints nothing."""
    ranks = _launch(None, size)
    return ranks.exit_code if ranks else None


def _launch(command: Sequence[str] | None, size: int) -> _Ranks | None:
    descriptor, launcher = create(size), os.getpid()
    ranks = _Ranks(MappedMemory(descriptor, size))
    # Signals are received one after the other, so that none interrupts an operation.
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _WATCHED)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if it is ignored, the system forgets how children ended
    try:
        for rank in range(size):
            ranks.start(command, LocalProcess(rank, size, descriptor), before)
            if os.getpid() != launcher:
                return None
        ranks.attend()
    finally:
        if os.getpid() == launcher:
            ranks.kill()
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
            os.close(descriptor)
    return ranks


def close_input() -> None:
    """Let the standard input of this process be empty."""
    if (nothing := os.open(os.devnull, os.O_RDONLY)) != 0:
        os.dup2(nothing, 0)
        os.close(nothing)


def _reseed() -> None:
    """Without a seed, random numbers differ from process to process."""
    if random := sys.modules.get("numpy.random"):
        random.seed()
    if torch := sys.modules.get("torch"):
        torch.default_generator.seed()


@dataclass(frozen=True)
class _ForkedRank:
    """What the launcher uses of `Popen`."""

    pid: int

    def poll(self) -> int | None:
        ended, status = os.waitpid(self.pid, os.WNOHANG)
        return os.waitstatus_to_exitcode(status) if ended else None

    def wait(self) -> None:
        os.waitpid(self.pid, 0)

    def send_signal(self, number: int) -> None:
        os.kill(self.pid, number)


@dataclass(frozen=True)
class _FailedRank:
    """The rank that failed first, and how it ended."""

    rank: int
    size: int
    pid: int
    code: int  # exit code, or the negative number of the signal that killed it
    is_explained: bool  # whether the rank has printed the reason itself

    def __str__(self) -> str:
        hint = _HINTS.get(self.code, "See its output above")
        who = f"rank {self.rank} of {self.size} (pid {self.pid}) on {socket.gethostname()}"
        return f"hpctrain: {who} {describe_exit(self.code)}, so the job ends. {hint}"


class _Ranks:
    """The processes of a job.

    Attributes:
        failure: of the first rank that ended with an exit code other than 0, or requested the end of all.
    """

    def __init__(self, memory: MappedMemory) -> None:
        self.failure: _FailedRank | None = None
        self._memory = memory
        self._running: dict[int, subprocess.Popen[bytes] | _ForkedRank] = {}

    @property
    def exit_code(self) -> int:
        """That of the job."""
        return 0 if self.failure is None else 1 if self.failure.code < 0 else self.failure.code

    def report(self) -> int:
        """Name the rank that failed, unless it has printed the reason; return the exit code."""
        if self.failure and not self.failure.is_explained:
            say(str(self.failure), file=sys.stderr)
        return self.exit_code

    def start(self, command: Sequence[str] | None, process: LocalProcess, signals: set[int]) -> None:
        """Start one process, with this signal mask, in its own process group: so Ctrl-C reaches only the launcher.

        As under mpirun, rank 0 gets the standard input, unless it is a terminal, which only the foreground process
        group may read. Without a command it forks.
        """
        launcher, prctl = os.getpid(), ctypes.CDLL(None).prctl

        def before_it_is_python() -> None:
            prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)  # otherwise it would continue if this process were killed
            if os.getppid() != launcher:
                os._exit(1)
            signal.pthread_sigmask(signal.SIG_SETMASK, signals)

        reads_input = process.rank == 0 and not os.isatty(0)
        if command is None:
            for stream in filter(None, (sys.stdout, sys.stderr)):
                stream.flush()  # or each copy would write it
            pid = os.fork()
            os.setpgid(pid, 0)  # in both processes, since either may come first
            if pid:
                self._running[process.rank] = _ForkedRank(pid)
            else:
                before_it_is_python()
                become_local_process(process)
                _reseed()
                if not reads_input:
                    close_input()
            return
        self._running[process.rank] = subprocess.Popen(
            command,
            stdin=None if reads_input else subprocess.DEVNULL,
            env=with_hash_seed(with_local_process(process)),
            pass_fds=[process.descriptor],
            process_group=0,
            preexec_fn=before_it_is_python,
        )

    def attend(self) -> None:
        """Return when all have ended, or when one has failed and the others have had some time to end."""
        while self._running and self.failure is None:
            self._wait_a_beat(_BEAT)
        deadline = time.monotonic() + SECONDS_FOR_THE_OTHERS
        while self._running and (left := deadline - time.monotonic()) > 0:
            self._wait_a_beat(min(left, _BEAT))

    def kill(self) -> None:
        """End the running ranks and their child processes."""
        for process in self._running.values():
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
        for process in self._running.values():
            process.wait()
        self._running.clear()

    def _wait_a_beat(self, seconds: float) -> None:
        """Wait for a signal and handle it; in any case check the ranks."""
        found = signal.sigtimedwait(_WATCHED, seconds)
        if found is not None:
            self._on_signal(found.si_signo)
        self._take_leave()

    def _on_signal(self, number: int) -> None:
        if number == signal.SIGTSTP:  # Ctrl-Z: all ranks stop, and continue with this process
            self._pass_on(signal.SIGSTOP)
            os.kill(os.getpid(), signal.SIGSTOP)
            self._pass_on(signal.SIGCONT)
        elif number in _PASSED_ON:
            self._pass_on(number)

    def _pass_on(self, number: int) -> None:
        for process in self._running.values():
            process.send_signal(number)

    def _take_leave(self) -> None:
        """Handle processes that have ended: end the others if one aborts, else inform them, because some may wait."""
        ended = {rank: code for rank, process in self._running.items() if (code := process.poll()) is not None}
        for rank, code in ended.items():
            pid = self._running.pop(rank).pid
            aborts = self._memory.aborts(rank)
            if self.failure is None and (code or aborts):
                is_explained = aborts or code in (InputError.exit_code, Preempted.exit_code)
                self.failure = _FailedRank(rank, self._memory.size, pid, code, is_explained)
                if code < 0:
                    tell_failure(f"rank {rank} {describe_exit(code)}", is_rank_killed=True)
        if any(self._memory.aborts(rank) for rank in ended):
            self.kill()  # first: a rank that learned of the ending would report it as a second error
        for rank, code in ended.items():
            self._memory.set_ending(rank, code)
