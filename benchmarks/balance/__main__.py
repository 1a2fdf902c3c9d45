"""What do shares by measured speed gain, where one rank has a slower processor?

Four ranks on one machine, each in a control group whose CPU limit is its processor: 0.3 of a core, ahead of all other
programs, and for the last rank a part of that. Seconds of a step, on the slowest rank, mean over the second half of the
steps, with `parallel.balance` equal and measured. The losses of all steps must be equal to 1e-5.

The job: the digits and a convolutional network, NumPy, in float64, since rounding grows from step to step. Making
control groups takes root.
"""

from __future__ import annotations

import json
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from benchmarks.harness.arguments import parser, positive
from benchmarks.harness.control_groups import control_groups, limit
from benchmarks.harness.launch import finish, start
from benchmarks.harness.measure import in_turns
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample

RANKS = 4
CORES = 0.3  # of each rank but the last
LONGEST_SECONDS = 600.0
TOLERANCE = 1e-5
JOB = [
    "model.engine=numpy",
    "training.dtype=float64",
    "training.batch_size=1024",
    "training.evaluate_every=0",
    "run.curves=false",
    "checkpoint.automatic=false",
]
PROGRAM = """import os, runpy, sys
open(f"{sys.argv.pop(1)}-{os.environ['OMPI_COMM_WORLD_RANK']}/cgroup.procs", "w").write(str(os.getpid()))
runpy.run_module("hpctrain.train", run_name="__main__", alter_sys=True)
"""


def main() -> None:
    """Train with equal and with measured shares, and publish how long steps took."""
    made = parser(__doc__, repeats=3)
    made.add_argument("--steps", type=positive, default=60)
    made.add_argument("--slow", type=float, default=0.5, help="speed of the last rank, as a part of that of others")
    asked = made.parse_args()
    comparisons = {"times measured": {"equal": ["measured"]}}
    samples = measure(asked.repeats, asked.steps, asked.slow)
    publish(samples, Report("balance", (__doc__ or "").strip(), "s", comparisons), asked)


def measure(repeats: int, steps: int, slow: float) -> Iterator[Sample]:
    """All samples. SystemExit where losses differ."""
    losses: list[list[float]] = []
    for repeat, balance in in_turns(["equal", "measured"], repeats):
        with tempfile.TemporaryDirectory() as folder:
            train(Path(folder), balance, steps, [CORES] * (RANKS - 1) + [CORES * slow])
            lines = map(json.loads, (Path(folder) / "metrics.jsonl").read_text().splitlines())
            losses.append([line["loss"] for line in lines if "loss" in line])
            if not np.allclose(losses[-1], losses[0], rtol=TOLERANCE):
                sys.exit(f"the losses of repeat {repeat} with parallel.balance={balance} are others")
            with np.load(Path(folder) / "steps.npz") as sections:
                seconds = sum(sections[name] for name in sections).max(1)
            told = json.loads((Path(folder) / "summary.json").read_text()).get("balance")
            print(f"{balance}: {told['slow_ranks']}, samples {told['samples']}" if told else balance, flush=True)
        yield Sample({"ranks": RANKS, "slow": f"{slow:g}"}, balance, repeat, float(seconds[len(seconds) // 2 :].mean()))


def train(folder: Path, balance: str, steps: int, cores: Sequence[float]) -> None:
    """Train to the end; from the first step on, each rank has so many cores."""
    settings = [*JOB, f"training.max_steps={steps}", f"run.dir={folder}", f"parallel.balance={balance}"]
    with control_groups(len(cores)) as groups:
        prefix = str(groups[0]).removesuffix("-0")
        launched = start(["-c", PROGRAM, prefix, *settings, "run.log_every=1", "run.progress=none"], len(cores))
        while launched.poll() is None and not (folder / "run.json").exists():
            time.sleep(0.01)
        limit(groups, cores)
        finish(launched, LONGEST_SECONDS)


if __name__ == "__main__":
    main()
