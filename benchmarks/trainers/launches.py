"""Launches a job under one tool, and measures it."""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
import time
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from statistics import median

from benchmarks.harness.launch import ENVIRONMENT, KEEPING_FREED_MEMORY, finish, free_port, tuned
from benchmarks.harness.machine import ROOT
from benchmarks.harness.node_memory import NodeMemory
from benchmarks.trainers.jobs import Job

LONGEST_SECONDS = 1800.0
UNITS = {"job": "s", "before the first step": "s", "step": "ms", "memory": "MiB"}
OF_ALL_TOOLS = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "DS_ACCELERATOR": "cpu", "PYTHONPATH": str(ROOT)}
# Gives a rank of mpirun the variables of torchrun. Without them, DeepSpeed's ranks would not meet on loopback.
AS_TORCHRUN = (
    "RANK=$OMPI_COMM_WORLD_RANK WORLD_SIZE=$OMPI_COMM_WORLD_SIZE "
    'LOCAL_RANK=$OMPI_COMM_WORLD_LOCAL_RANK LOCAL_SIZE=$OMPI_COMM_WORLD_LOCAL_SIZE exec "$@"'
)


@dataclass(frozen=True)
class Outcome:
    """`figures` has the keys of `UNITS`, and `losses` one of the test data for each epoch."""

    figures: dict[str, float]
    losses: list[float]


def command_of(contender: str, python: Path, ranks: int) -> tuple[list[str], dict[str, str]]:
    """The command line, and its additions to the environment."""
    tool, _, variant = contender.partition("_")
    mpirun, script = [str(python.with_name("mpirun")), "-n", str(ranks)], f"benchmarks.trainers.with_{tool}"
    if tool == "hpctrain":
        return [*mpirun, str(python), "-m", "hpctrain.train", "job.toml"], {}
    port = str(free_port())
    environment = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, **tuned(ranks)}
    if contender == "lightning":
        return [str(python), "-m", script], environment
    if contender == "ddp":
        options = ["--master-addr=127.0.0.1", f"--master-port={port}", f"--nproc-per-node={ranks}"]
        return [str(python), "-m", "torch.distributed.run", *options, "-m", script], environment
    # These tools communicate in threads, which a rank that is bound to one core would hold up.
    rank = [*mpirun, "--bind-to", "none", "sh", "-c", AS_TORCHRUN, "-", str(python), "-m"]
    if variant == "tuned":
        return [*rank, "benchmarks.trainers.tuning", script], environment | KEEPING_FREED_MEMORY
    return [*rank, script], environment


def run_job(job: Job, contender: str, python: Path) -> Outcome:
    """Run it to its end in a new folder. SystemExit, with its output, if it fails."""
    command, own = command_of(contender, python, job.ranks)
    environment = os.environ | ENVIRONMENT | OF_ALL_TOOLS | own
    environment["PATH"] = f"{python.parent}{os.pathsep}{environment['PATH']}"
    environment.pop(
        "PYTHONDONTWRITEBYTECODE", None
    )  # installed packages have their bytecode, so a checkout needs it too
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        job.write(folder)
        with (folder / "output.txt").open("wb") as output, NodeMemory() as memory:
            launched_at = time.time()
            launched = subprocess.Popen(
                command, cwd=folder, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )
            try:
                finish(launched, LONGEST_SECONDS)
            except SystemExit as failure:
                raise SystemExit(f"{(folder / 'output.txt').read_text()[-5000:]}\n{failure}") from None
            seconds = time.time() - launched_at
        passes = [*map(float, (folder / "passes.txt").read_text().split())]
        lines = [*map(json.loads, (folder / "run" / "metrics.jsonl").read_text().splitlines())]

    steps = passes[-job.epochs * job.steps :]  # hpctrain tries the model out before them
    gaps = [later - earlier for number, (earlier, later) in enumerate(pairwise(steps), 1) if number % job.steps]
    losses = [line["test_loss"] for line in lines if "test_loss" in line]
    if (len(steps), len(losses)) != (job.epochs * job.steps, job.epochs):
        raise SystemExit(f"{contender} has made {len(steps)} steps and {len(losses)} validations of {job}")
    figures = seconds, steps[0] - launched_at, median(gaps), memory.peak_bytes
    return Outcome(dict(zip(UNITS, figures, strict=True)), losses)
