"""Launches runs of `strategies`: several in one launch, each written as soon as it has ended."""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path

from benchmarks.harness.control_groups import control_groups, limit
from benchmarks.harness.hosts import RATES, hosts
from benchmarks.harness.launch import start, tuned
from benchmarks.strategies.runs import Run, read_runs

ENVIRONMENT = {"OMP_NUM_THREADS": "1", "TORCH_CPP_LOG_LEVEL": "ERROR"}  # as hosts have it
RANKS_PER_HOST = 2
ONE_NODE, SLOW_RANK = "one node", "slow rank"
RANKS_OF_NODE = 8
SLOW_CORES = (0.45, 0.45, 0.45, 0.15)  # of the ranks where one is slow
ROUND_SECONDS = 1.5  # there, of ranks that do not wait for each other
LONGEST_SECONDS = 240.0  # from one result to the next: what takes longer hangs


@dataclass(frozen=True)
class Workload:
    """What is trained.

    Attributes:
        job: the file.
        settings: what is different here.
        steps: as many global batches of samples are trained; after every so many there is an evaluation.
        held_out: samples of the test data that are evaluated.
        target: loss on them.
    """

    job: str
    settings: Sequence[str]
    steps: int
    every: int
    held_out: int
    target: float


def train(workload: Workload, wanted: Sequence[Run], raw: Path, until: float) -> None:
    """Train those of `wanted`, of one workload and place, that `raw` does not have; none begins after `until`.

    A run that ends its launch, or hangs, is noted as failed, and the others go on.
    """
    while time.time() < until:
        done = {run.key for run in read_runs(raw)}
        missing = [run for run in wanted if run.key not in done]
        if not missing:
            return
        why = _launch(workload, missing, raw, until)
        done = {run.key for run in read_runs(raw)}
        first = next((run for run in missing if run.key not in done), None)
        if why and first:
            with raw.open("a") as out:
                out.write(json.dumps({**asdict(first), "failed": why}) + "\n")
            print(f"{first.contender}: {why}", flush=True)


def _launch(workload: Workload, runs: Sequence[Run], raw: Path, until: float) -> str:
    """Returns why it ended early; "" where it did not."""
    place = runs[0].place
    command = [str(Path(__file__).with_name("rank.py")), "--job", str(Path(workload.job).resolve())]
    command += ["--runs", json.dumps([asdict(run) for run in runs]), "--out", str(raw.resolve())]
    command += ["--steps", str(workload.steps), "--every", str(workload.every), "--until", str(until)]
    command += ["--held-out", str(workload.held_out), "--target", str(workload.target)]
    with ExitStack() as stack:
        if place in RATES:
            cluster = stack.enter_context(hosts(place))
            command += ["--address", cluster.first_address]
            launched = cluster.start([*command, *workload.settings], RANKS_PER_HOST)
        elif place == SLOW_RANK:
            groups = stack.enter_context(control_groups(len(SLOW_CORES)))
            limit(groups, SLOW_CORES)
            command += ["--seconds", str(ROUND_SECONDS), "--control-groups", str(groups[0]).removesuffix("-0")]
            launched = start([*command, *workload.settings], len(groups), {**ENVIRONMENT, **tuned(len(groups))})
        else:
            launched = start([*command, *workload.settings], RANKS_OF_NODE, {**ENVIRONMENT, **tuned(RANKS_OF_NODE)})
        return _watch(launched, raw)


def _watch(launched: subprocess.Popen[bytes], raw: Path) -> str:
    """Wait for the end, as long as results come."""
    size, since = raw.stat().st_size, time.monotonic()
    try:
        while launched.poll() is None:
            time.sleep(0.1)
            if raw.stat().st_size > size:
                size, since = raw.stat().st_size, time.monotonic()
            if time.monotonic() - since > LONGEST_SECONDS:
                return f"not done after {LONGEST_SECONDS:.0f} s"
        return f"exit code {launched.returncode}" if launched.returncode else ""
    finally:
        if launched.poll() is None:
            launched.terminate()  # mpirun ends its ranks
            launched.wait()
