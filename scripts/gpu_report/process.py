"""Runs a command that may crash or hang, and keeps its output."""

from __future__ import annotations

import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from threading import Event
from typing import NamedTuple

from benchmarks.harness.machine import ROOT

GRACE_SECONDS = 10  # in which mpirun ends its ranks, and a benchmark writes its page


class Ended(NamedTuple):
    """A command's standard output and error, and how it has ended, unless that was with exit code 0."""

    output: str
    failure: str


def run(words: Sequence[str], silent_seconds: float, *, stop: Event | None = None) -> Ended:
    """Run a command. It is ended when it has printed nothing for `silent_seconds`, or when `stop` is set."""
    stop = stop or Event()
    with tempfile.TemporaryFile() as file:  # a pipe would stay open as long as any descendant lives
        try:
            process = subprocess.Popen(
                words,
                cwd=ROOT,
                env={**os.environ, "PYTHONUNBUFFERED": "1"},
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )
        except OSError as error:
            return Ended("", f"cannot be started ({error.strerror})")
        failure = ""
        try:
            while process.poll() is None and not failure:
                if stop.wait(0.05):
                    failure = "was ended at the time limit"
                elif time.time() - os.fstat(file.fileno()).st_mtime > silent_seconds:
                    failure = f"hung, and was ended after {silent_seconds:g} s without output"
        finally:
            _end(process)
        output = os.pread(file.fileno(), os.fstat(file.fileno()).st_size, 0).decode(errors="replace")
    if (code := process.returncode) and not failure:
        failure = f"exit code {code}" if code > 0 else f"ended by signal {-code}"
    return Ended(output, failure)


def _end(process: subprocess.Popen[bytes]) -> None:
    """End the process group of a command that still runs. A process that is stuck in the driver may never end."""
    for number in (signal.SIGTERM, signal.SIGKILL):
        if process.poll() is None:
            with suppress(ProcessLookupError, subprocess.TimeoutExpired):
                os.killpg(process.pid, number)
                process.wait(GRACE_SECONDS)
