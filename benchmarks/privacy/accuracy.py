"""What does a privacy budget cost in accuracy on the digits?

1,438 training and 359 test samples; delta is 1e-5, the accountant RDP. Every run has a new secret key, so results vary.
All rows have the same settings, which are not tuned for each epsilon.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from statistics import median
from typing import Any

from benchmarks.harness.machine import ROOT
from benchmarks.harness.page import aligned, page
from benchmarks.harness.result_files import read_environment, read_measurements, result_files
from hpctrain.launch.world import joined_world
from hpctrain.run.start.load import load_continued
from hpctrain.train.run import run_job, run_of

JOB = "jobs/digits_mlp.toml"
SETTINGS = ("model.hidden=[64]", "training.batch_size=256", "optimizer.lr=0.03")
EPSILONS = (0.5, 1, 2, 4, 8, 0)


def train(epsilon: float, seed: int) -> dict[str, Any]:
    """One run in this process; an epsilon of 0: without privacy."""
    with tempfile.TemporaryDirectory() as folder:
        own = f"privacy.epsilon={epsilon}", f"run.seed={seed}", f"run.dir={folder}"
        quiet = "run.curves=false", "run.progress=none", "training.evaluate_every=0"
        loaded = load_continued(ROOT / JOB, [*SETTINGS, *own, *quiet], 1)
        summary = run_job(run_of(loaded.job, joined_world()), loaded).run.summary
    return {"budget": epsilon, "accuracy": summary["final"]["test_accuracy"], **summary.get("privacy", {"noise": 0})}


def publish_accuracy(asked: argparse.Namespace) -> None:
    """Train, and write the result."""
    with result_files("privacy", asked, "accuracy") as files:
        files.begin({"job": f"`{JOB} {' '.join(SETTINGS)}`"})
        table = [["epsilon", "noise", "median test accuracy", "range", "runs"]]
        for epsilon in EPSILONS:
            with files.data.open("a") as file:
                file.writelines(json.dumps(train(epsilon, seed)) + "\n" for seed in range(asked.repeats))
            runs = [run for run in read_measurements(files.data) if run["budget"] == epsilon]
            found = [run["accuracy"] for run in runs]
            figures = f"{runs[0]['noise']:.2f}", f"{median(found):.1%}", f"{min(found):.1%} to {max(found):.1%}"
            table.append([f"{epsilon or 'not private'}", *figures, f"{len(runs)}"])
        text = page("privacy", (__doc__ or "").strip(), {"Accuracy": table}, read_environment(files.data))
        files.page.write_text(text, encoding="utf-8")
        print(aligned(table))
