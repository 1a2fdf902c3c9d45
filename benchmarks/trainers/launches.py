"""Launches a job under one tool, and measures it."""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
import time
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from statistics import median

from benchmarks.harness.hosts import INTERFACE, Hosts
from benchmarks.harness.launch import ENVIRONMENT, KEEPING_FREED_MEMORY, finish, free_port, tuned
from benchmarks.harness.machine import ROOT
from benchmarks.harness.node_memory import NodeMemory
from benchmarks.trainers.jobs import Job

LONGEST_SECONDS = 1800.0
LOSS_TOLERANCE = 1e-4
UNITS = {"job": "s", "before the first step": "s", "step": "ms", "memory": "MiB"}
OF_ALL_TOOLS = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "DS_ACCELERATOR": "cpu", "PYTHONPATH": str(ROOT)}
# Gives a rank of mpirun the variables of torchrun. Without them, DeepSpeed's ranks would not meet on loopback.
AS_TORCHRUN = (
    "RANK=$OMPI_COMM_WORLD_RANK WORLD_SIZE=$OMPI_COMM_WORLD_SIZE "
    'LOCAL_RANK=$OMPI_COMM_WORLD_LOCAL_RANK LOCAL_SIZE=$OMPI_COMM_WORLD_LOCAL_SIZE exec "$@"'
)


@dataclass(frozen=True)
class Outcome:
    """`figures` has the keys of `UNITS`, and `losses` one of the test data for each epoch.

    `epoch_end` is the seconds that the end of the last epoch but one has added to a step.
    """

    figures: dict[str, float]
    losses: list[float]
    epoch_end: float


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


def command_on_hosts(contender: str, python: Path, made: Hosts, folder: Path) -> tuple[list[str], dict[str, str]]:
    """The same for one rank on each host, all under mpirun."""
    mpirun = [*made.first, str(python.with_name("mpirun")), *made.options(1), "--wdir", str(folder)]
    environment = {"GLOO_SOCKET_IFNAME": INTERFACE}
    if contender.startswith("hpctrain"):
        launcher = {"HPCTRAIN_LAUNCHER": "torch"} if contender == "hpctrain_no_mpi" else {}
        return [*mpirun, str(python), "-m", "hpctrain.train", "job.toml"], environment | launcher
    environment |= {"MASTER_ADDR": made.first_address, "MASTER_PORT": str(free_port())}
    script = f"benchmarks.trainers.with_{contender}"
    return [*mpirun, "sh", "-c", AS_TORCHRUN, "-", str(python), "-m", script], environment


def run_job(job: Job, contender: str, python: Path, made: Hosts | None = None) -> Outcome:
    """Run it to its end in a new folder, here or on these hosts. SystemExit, with its output, if it fails."""
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        if made:
            command, own = command_on_hosts(contender, python, made, folder)
        else:
            command, own = command_of(contender, python, job.ranks)
        environment = os.environ | ENVIRONMENT | OF_ALL_TOOLS | own
        environment["PATH"] = f"{python.parent}{os.pathsep}{environment['PATH']}"
        # Installed packages have their bytecode, so a checkout needs it too.
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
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

    # Some tools try the model out before them.
    steps = passes[-job.epochs * job.steps * job.micro_batches :: job.micro_batches]
    gaps = [later - earlier for number, (earlier, later) in enumerate(pairwise(steps), 1) if number % job.steps]
    losses = [line["test_loss"] for line in lines if "test_loss" in line]
    if (len(steps), len(losses)) != (job.epochs * job.steps, job.epochs):
        raise SystemExit(f"{contender} has made {len(steps)} steps and {len(losses)} validations of {job}")
    figures = seconds, steps[0] - launched_at, median(gaps), memory.peak_bytes
    epoch_end = steps[-job.steps] - steps[-job.steps - 1] - median(gaps)
    return Outcome(dict(zip(UNITS, figures, strict=True)), losses, epoch_end)


def check_losses(outcomes: Mapping[str, Outcome]) -> None:
    """SystemExit unless all tools have done the same work."""
    first = next(iter(outcomes.values()))
    differences = [
        abs(a - b) for outcome in outcomes.values() for a, b in zip(outcome.losses, first.losses, strict=True)
    ]
    if not all(difference <= LOSS_TOLERANCE for difference in differences):
        shown = "; ".join(f"{contender} {outcome.losses}" for contender, outcome in outcomes.items())
        raise SystemExit(f"losses differ by more than {LOSS_TOLERANCE}: {shown}")
    print(f"losses agree to {max(differences):.1e}", flush=True)
