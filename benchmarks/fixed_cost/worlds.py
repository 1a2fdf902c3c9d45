"""The ranks of each program stay alive between samples, and sleep while the ranks of another program are timed.

A launch for each sample would spend most of the benchmark's time on imports.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TextIO

from benchmarks.harness.launch import KEEPING_FREED_MEMORY, finish, free_port, start
from benchmarks.harness.machine import ROOT

LONGEST_SECONDS = 600.0  # of the imports, or of one sample: what takes longer hangs
ENVIRONMENT = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}


@dataclass(frozen=True)
class Program:
    """A module that calls `work.serve`. `checkout` has the hpctrain that it uses; None for other tools."""

    module: str
    python: Path
    checkout: Path | None


@dataclass
class WaitingWorld:
    """The started ranks of a program."""

    program: Program
    num_ranks: int
    processes: list[subprocess.Popen[bytes]]
    server: socket.socket
    channels: list[TextIO]

    def wait_until_ready(self) -> None:
        """Wait until all ranks have finished their imports, and have connected."""
        deadline = time.monotonic() + LONGEST_SECONDS
        self.server.settimeout(0.5)
        while len(self.channels) < self.num_ranks:
            if time.monotonic() > deadline or any(process.poll() is not None for process in self.processes):
                raise SystemExit(f"{self.program.module} did not start")
            with suppress(TimeoutError), self.server.accept()[0] as connection:
                connection.settimeout(LONGEST_SECONDS)
                self.channels.append(connection.makefile("rw"))

    def run(self, function: str, data_file: Path, run_dir: Path) -> list[dict[str, float]]:
        """Let all ranks train and evaluate once. Returns the answer of each rank: see `work.serve`."""
        for channel in self.channels:
            print(json.dumps([function, str(data_file), str(run_dir)]), file=channel, flush=True)
        answers = [channel.readline() for channel in self.channels]
        if not all(answers):
            raise SystemExit(f"{function} of {self.program.module} has failed")
        return [json.loads(answer) for answer in answers]


@contextmanager
def started_world(program: Program, num_ranks: int) -> Iterator[WaitingWorld]:
    """Start the ranks, and end them after the block."""
    with tempfile.TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX) as server, ExitStack() as stack:
        server.bind(str(Path(folder, "socket")))
        server.listen(num_ranks)
        world = WaitingWorld(program, num_ranks, _launch(program, num_ranks, Path(folder)), server, [])
        for process in world.processes:
            stack.callback(process.wait)
            stack.callback(process.terminate)  # only after a failure is it still running
        try:
            yield world
        finally:
            for channel in world.channels:
                channel.close()  # which ends the rank
        for process in world.processes:
            finish(process, LONGEST_SECONDS)


def _launch(program: Program, num_ranks: int, folder: Path) -> list[subprocess.Popen[bytes]]:
    # Without -P, the package in the current folder would be preferred.
    command = ["-P", "-m", program.module, str(folder / "socket")]
    if program.checkout:
        (folder / "hpctrain").symlink_to(program.checkout / "hpctrain")  # without that checkout's benchmarks
        environment = ENVIRONMENT | {"PYTHONPATH": f"{folder}{os.pathsep}{ROOT}"}
        return [start(command, num_ranks, environment, stdout=subprocess.DEVNULL, python=program.python)]

    # As torchrun starts them. Its agent would wake up while others are timed.
    environment = os.environ | ENVIRONMENT | KEEPING_FREED_MEMORY | {"PYTHONPATH": str(ROOT)}
    environment |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    environment |= {"WORLD_SIZE": str(num_ranks), "LOCAL_WORLD_SIZE": str(num_ranks)}
    return [
        subprocess.Popen(
            [str(program.python), *command],
            env=environment | {"RANK": str(rank), "LOCAL_RANK": str(rank)},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
        )
        for rank in range(num_ranks)
    ]
