"""For what share of its time does a sweep keep its ranks busy? The aim is 90% for 12 runs of a minute.

The job digits_cnn with torch, over seeds, on 2 ranks with one run each. "sweep" is the time of the whole command.
"training" is that of the steps of all runs, divided by the ranks: imports, saves and pictures count as idle.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks.harness.arguments import parser
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample

RANKS = 2
TRIAL_STEPS = 500


def main() -> None:
    options = parser(__doc__, repeats=3)
    options.add_argument("--runs", type=int, default=12)
    options.add_argument("--run-seconds", type=float, default=60.0)
    asked = options.parse_args()
    report = Report("sweep", (__doc__ or "").strip(), "s", {"busy share": {"training": ["sweep"]}})
    publish(measure(asked.runs, asked.run_seconds, asked.repeats), report, asked)


def measure(runs: int, seconds: float, repeats: int) -> Iterator[Sample]:
    steps = max(1, round(TRIAL_STEPS * seconds / sweep(RANKS, TRIAL_STEPS)["training"]))
    for repeat in range(repeats):
        for name, value in sweep(runs, steps).items():
            yield Sample({"runs": runs, "steps": steps}, name, repeat, value)


def sweep(runs: int, steps: int) -> dict[str, float]:
    """The seconds of both contenders."""
    seeds = ",".join(map(str, range(runs)))
    job = [f"training.max_steps={steps}", f"training.epochs={steps}", "training.evaluate_every=0"]
    command = [sys.executable, "-m", "hpctrain.sweep", *job, f"--over=run.seed={seeds}", f"--ranks={RANKS}"]
    with tempfile.TemporaryDirectory() as folder:
        began = time.perf_counter()
        subprocess.run([*command, "--out", folder], check=True, stdout=subprocess.DEVNULL)
        seconds = time.perf_counter() - began
        summaries = [json.loads(path.read_text()) for path in Path(folder).glob("runs/*/summary.json")]
    return {"training": sum(summary["train_seconds"] for summary in summaries) / RANKS, "sweep": seconds}


if __name__ == "__main__":
    main()
