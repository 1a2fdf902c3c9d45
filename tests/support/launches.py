"""Processes that system tests start: with a time limit, and so that nothing outlives the test."""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO

import pytest

# What an MPI launcher or a batch system tells its processes: a launch from inside a job must not see it.
LAUNCHER_PREFIXES = ("OMPI_", "PMIX_", "PMI_", "PRTE_", "HYDRA_", "MPICH_", "SLURM_")

LAUNCH_ENVIRONMENT = {
    "OMPI_ALLOW_RUN_AS_ROOT": "1",
    "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    "PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe",
    "SLURM_CONF": os.devnull,  # only a test's own cluster may be asked
    "OMPI_MCA_rmaps_base_oversubscribe": "1",  # the same for Open MPI 4
}
PR_SET_PDEATHSIG = 1  # of linux/prctl.h


@dataclass(frozen=True)
class Finished:
    """A launch that has ended, in time or by force."""

    returncode: int  # as subprocess has it: negative where a signal ended the launcher
    stdout: str
    stderr: str
    seconds: float
    timed_out: bool


class Launched:
    """A launch under way. Standard output and error go to files: a full pipe cannot make it wait."""

    def __init__(self, command: list[str], env: Mapping[str, str], cwd: Path) -> None:
        self._command = command
        self._started = time.monotonic()
        self._stdout = tempfile.TemporaryFile()  # noqa: SIM115 - read until the test ends
        self._stderr = tempfile.TemporaryFile()  # noqa: SIM115
        self.process = subprocess.Popen(
            command,
            env=env,
            cwd=cwd,
            stdout=self._stdout,
            stderr=self._stderr,
            start_new_session=True,
            preexec_fn=_set_up_signals,
        )

    def stdout(self) -> str:
        """What it has printed so far."""
        return _read(self._stdout)

    def stderr(self) -> str:
        """What it has complained about so far."""
        return _read(self._stderr)

    def wait_until(self, found: Callable[[], object], what: str, seconds: float) -> None:
        """Wait for something that it brings about; fail at once if it ends without."""
        deadline = time.monotonic() + seconds
        while not found():
            has_ended = self.process.poll() is not None
            assert found() or not has_ended, f"it ended without {what}: {self.stderr()[-3000:]}"
            assert time.monotonic() < deadline, f"no {what} in {seconds} s"
            time.sleep(0.01)

    def finish(self, timeout: float) -> Finished:
        """Wait for the end; after `timeout` seconds, make it."""
        timed_out = False
        try:
            self.process.wait(timeout)
        except subprocess.TimeoutExpired:
            timed_out = True
            self.kill()
        seconds = time.monotonic() - self._started
        done = Finished(self.process.returncode, self.stdout(), self.stderr(), seconds, timed_out)
        ending = f"ended by force after {timeout} s" if timed_out else f"exit code {done.returncode}"
        print(f"$ {' '.join(self._command)}\n{done.stdout}\n--- stderr\n{done.stderr}\n--- {ending}, {seconds:.1f} s")
        return done

    def kill(self) -> None:
        """End it and all its processes: ask the launcher, which knows its ranks; then kill what is left."""
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGTERM)
            try:
                self.process.wait(5)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait()
        # Launchers give each rank a process group of its own, but all stay in the session that we made.
        while members := _session_members(self.process.pid):
            for pid in members:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)


class Ranks:
    """Ranks that wait for runs, as several_runs.py does; they are started with the first, and again after a failure."""

    def __init__(self, repository: Path, folders: pytest.TempPathFactory) -> None:
        self._repository, self._folders = repository, folders
        self._launched: Launched | None = None
        self._size = 0
        self._folder: Path
        self._number: int  # of the next request

    def train(self, runs: Sequence[Sequence[str]], ranks: int, timeout: float = 180) -> None:
        """See the fixture `train_all`."""
        launched = self._launched
        if launched is None or launched.process.poll() is not None or ranks > self._size:
            launched = self._start(max(ranks, 4))
        before = len(launched.stderr())
        request = self._folder / f"{self._number}.json"
        self._number += 1
        request.with_suffix(".new").write_text(json.dumps([ranks, runs]))
        request.with_suffix(".new").rename(request)
        deadline = time.monotonic() + timeout
        while not request.with_suffix(".done").exists():
            if launched.process.poll() is not None or time.monotonic() > deadline:
                self.end()
                raise AssertionError(launched.stderr()[before:][-3000:] or f"not done in {timeout} s")
            time.sleep(0.02)

    def end(self) -> None:
        """They end, if there are any."""
        if self._launched is not None:
            self._launched.kill()

    def _start(self, size: int) -> Launched:
        self.end()
        venv, self._size = Path(sys.prefix), size
        self._folder, self._number = self._folders.mktemp("ranks"), 0
        program = ["python", str(self._repository / "tests/support/programs/several_runs.py"), str(self._folder)]
        command = [str(venv / "bin" / "mpirun"), "-n", str(size), *program]
        self._launched = Launched(command, launch_environment(venv, {}), self._repository)
        return self._launched


def launch_environment(venv: Path, added: Mapping[str, str]) -> dict[str, str]:
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(LAUNCHER_PREFIXES)}
    inherited["PATH"] = f"{venv / 'bin'}{os.pathsep}{inherited.get('PATH', os.defpath)}"
    if venv != Path(sys.prefix):  # the Makefile points to the MPI of the tests, which another environment must not load
        folders = inherited.get("LD_LIBRARY_PATH", "").split(os.pathsep)
        others = (name for name in folders if not name.startswith(f"{sys.prefix}/"))
        inherited["LD_LIBRARY_PATH"] = os.pathsep.join(others)
    inherited["PRTE_MCA_prte_tmpdir_base"] = _folder_for_mpirun()
    return {**inherited, **LAUNCH_ENVIRONMENT, "VIRTUAL_ENV": str(venv), **added}


def _folder_for_mpirun() -> str:
    """A killed mpirun leaves a folder with its process id, and a later one with the same id then fails to start."""
    folder = tempfile.mkdtemp(prefix="mpirun-", dir="/tmp")
    Path(folder).chmod(0o1777)  # some tests launch as another user
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    return folder


def _set_up_signals() -> None:
    """Have Linux end this process when the one that started it ends: a pytest-xdist worker may, before its fixtures."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
    # Tests send these, and they are ignored in a pytest that runs under nohup, or in the background of a script.
    for number in (signal.SIGHUP, signal.SIGINT):
        signal.signal(number, signal.SIG_DFL)


def _read(file: IO[bytes]) -> str:
    # pread does not move the position, which the running processes share. Open MPI ends some messages with a zero byte.
    return os.pread(file.fileno(), os.fstat(file.fileno()).st_size, 0).decode(errors="replace").replace("\0", "")


def _session_members(session: int) -> list[int]:
    """The processes of that session that still run (Linux)."""
    members = []
    for file in Path("/proc").glob("[0-9]*/stat"):
        try:
            state, _parent, _group, member_of = file.read_text().rpartition(")")[2].split()[:4]
        except OSError:
            continue  # it ended meanwhile
        if int(member_of) == session and state not in "ZX":
            members.append(int(file.parent.name))
    return members
