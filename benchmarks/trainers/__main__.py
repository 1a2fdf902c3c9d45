"""How long does one job take under hpctrain, and under the tools that people would pick instead?

The jobs are the CNN of `make train` on 2 and 8 ranks, and a transformer of 12.7 M weights on 2 ranks. That one gets so
many epochs that the fastest tool trains for a minute. All use fused AdamW on one thread a rank, and validate and save
after each epoch. Only hpctrain syncs and checksums its saves. Each tool has its own environment, with the same torch.

`ddp` runs under torchrun, `lightning` starts its own ranks, and the others run under mpirun. The `tuned` scripts get
what hpctrain does by itself, except that each rank updates all weights: they keep freed memory, gather whole batches,
import without garbage collection and without torch's compiler, save in a thread, and exit without Python's clean-up.
They multiply with oneDNN where hpctrain does. DDP also gets channels_last.

"job" lasts from launch to exit, and "step" is the median within epochs. "memory" is the peak of the node, with
launchers and without pages of files. It is right only on an idle machine.

Each tool first makes six steps without shuffling and dropout, which also warm its caches. The benchmark fails unless
the losses after them agree to 1e-4, and unless each timed job ends with less than half the loss of guessing.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path

from benchmarks.harness.arguments import parser, some_of
from benchmarks.harness.launch import PYTHON
from benchmarks.harness.machine import versions
from benchmarks.harness.measure import in_turns
from benchmarks.harness.peers import TRAINERS, add_option, pythons
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample
from benchmarks.trainers.jobs import JOBS, Job
from benchmarks.trainers.launches import UNITS, check_losses, run_job

TUNED = ("ddp_tuned", "horovod_tuned")
CONTENDERS = ("hpctrain", *TRAINERS, *TUNED)
COMPARISONS = {
    "times hpctrain": {name: ["hpctrain"] for name in (*TRAINERS, *TUNED)},
    "times best tool": {"hpctrain": [*TRAINERS]},
    "times best tuned": {"hpctrain": TUNED},
}
LOSS_OF_GUESSING = math.log(10)


def main() -> None:
    made = parser(__doc__, repeats=5)
    made.add_argument("--jobs", type=some_of(JOBS), default=",".join(JOBS), help="comma-separated")
    made.add_argument("--contenders", type=some_of(CONTENDERS), default=",".join(CONTENDERS), help="comma-separated")
    add_option(made)
    asked = made.parse_args()

    tools = {contender: contender.removesuffix("_tuned") for contender in asked.contenders}
    installed = {"hpctrain": PYTHON, **pythons(set(tools.values()), asked.peer)}  # at worst, it imports more here
    python_of = {contender: installed[tool] for contender, tool in tools.items() if tool in installed}
    if not python_of:
        made.error("none of these contenders is installed")
    peers = {
        TRAINERS[tool]: versions(python, *[tool] * (tool != "ddp"), "torch")
        for tool, python in installed.items()
        if tool in TRAINERS
    }
    report = Report("trainers", (__doc__ or "").strip(), UNITS, COMPARISONS, CONTENDERS, environment=peers)
    publish((sample for name in asked.jobs for sample in measure(name, python_of, asked)), report, asked)


def measure(name: str, python_of: Mapping[str, Path], asked: argparse.Namespace) -> Iterator[Sample]:
    """All samples of one job."""
    job = JOBS[name]
    checked = {contender: run_job(job.without_draws(), contender, python) for contender, python in python_of.items()}
    check_losses(checked)
    job = long_enough(job, min(outcome.figures["step"] for outcome in checked.values()))
    for repeat, contender in in_turns(python_of, asked.repeats):
        outcome = run_job(job, contender, python_of[contender])
        figures, loss = outcome.figures, outcome.losses[-1]
        print(
            f"{name}, {contender}: {figures['job']:.1f} s, step {1e3 * figures['step']:.1f} ms, loss {loss:.3f}",
            flush=True,
        )
        if not loss < LOSS_OF_GUESSING / 2:
            raise SystemExit(f"{contender} has not learnt in the job {name}")
        for measured, value in figures.items():
            yield Sample({"job": name, "epochs": job.epochs, "measured": measured}, contender, repeat, value)


def long_enough(job: Job, step_seconds: float) -> Job:
    return replace(job, epochs=max(job.epochs, math.ceil(job.least_seconds / (job.steps * step_seconds))))


if __name__ == "__main__":
    main()
