"""How close are the hours of a request to those of the whole run?

The main job and an unchanged script are each studied in one short run. "request" is what `study request --epochs`
makes of it, without a margin. "whole run" lasts from the launch to the exit: of mpirun for the job, and of torchrun,
without hpctrain, for the script.
"""

from __future__ import annotations

import argparse
import csv
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from math import ceil
from pathlib import Path

from benchmarks.harness.arguments import parser, positive_numbers
from benchmarks.harness.launch import ENVIRONMENT, finish, start
from benchmarks.harness.machine import ROOT
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample

LONGEST_SECONDS = 900.0  # of one launch: what takes longer hangs
MANY_EPOCHS = 1000
STUDIED_STEPS = {"job": 400, "script": 110}


def main() -> None:
    options = parser(__doc__, repeats=1)
    options.add_argument("--ranks", type=positive_numbers, default="2", help="world sizes")
    options.add_argument("--seconds", type=float, default=55, help="of the epochs of a whole run, roughly")
    asked = options.parse_args()
    report = Report("hours", (__doc__ or "").strip(), "s", {"times the whole run": {"request": ["whole run"]}})
    publish(measure(asked), report, asked)


def measure(asked: argparse.Namespace) -> Iterator[Sample]:
    """All samples."""
    for ranks in asked.ranks:
        for repeat in range(asked.repeats):
            for program in STUDIED_STEPS:
                with tempfile.TemporaryDirectory() as folder:
                    seconds = compare(program, ranks, asked.seconds, Path(folder))
                for contender, value in seconds.items():
                    yield Sample({"program": program, "ranks": ranks}, contender, repeat, value)


def compare(program: str, ranks: int, seconds: float, folder: Path) -> dict[str, float]:
    """The seconds of both contenders."""
    job = [str(ROOT / "jobs/digits_cnn.toml"), "run.threads=1"]
    script = [str(Path(__file__).with_name("script.py")), str(folder / "last.pt")]
    studied = job if program == "job" else ["run.threads=1", "--", *script, str(MANY_EPOCHS)]
    out = folder / "study"
    options = f"--ranks {ranks} --mode strong --repeats 1 --steps {STUDIED_STEPS[program]}".split()
    run_module("hpctrain.study", *options, "--out", str(out), *studied)
    epochs = ceil(MANY_EPOCHS * seconds / requested_seconds(out, MANY_EPOCHS))

    began = time.perf_counter()
    if program == "job":
        command = ["-m", "hpctrain.train", *job, f"training.epochs={epochs}", f"run.dir={folder / 'run'}"]
        finish(start(command, ranks, stdout=subprocess.DEVNULL), LONGEST_SECONDS)
    else:
        rendezvous = ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
        run_module("torch.distributed.run", *rendezvous, f"--nproc-per-node={ranks}", *script, str(epochs))
    return {"whole run": time.perf_counter() - began, "request": requested_seconds(out, epochs)}


def requested_seconds(study: Path, epochs: int) -> float:
    """For one run."""
    run_module("hpctrain.study", "request", str(study), "--epochs", str(epochs), "--margin", "0")
    *_, total = csv.DictReader((study / "tables/request.csv").read_text().splitlines())
    return 3600 * float(total["node-hours"])


def run_module(*words: str) -> None:
    """Run `python -m` to its end."""
    variables = {**os.environ, **ENVIRONMENT, "OMP_NUM_THREADS": "1"}
    finish(subprocess.Popen([sys.executable, "-m", *words], env=variables, stdout=subprocess.DEVNULL), LONGEST_SECONDS)


if __name__ == "__main__":
    main()
