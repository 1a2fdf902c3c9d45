"""What does a step on NumPy cost with a model of your own, and with `Run` in place of mpi4py?

Jobs: the job digits_mlp with its built-in model (built_in), and with the same layers from `model.factory` (factory), as
replicas and in stages. They take turns in the same processes, and must end with the same loss. A sample is the median
step of the summary.

Scripts: examples/mpi4py_loop.py (mpi4py) and examples/numpy_loop.py (hpctrain), unchanged, each in a launch of its own.
Both keep freed memory. They shuffle differently, so their losses are not compared, but each must learn. A sample is the
mean step after the first epoch, with the logs and the evaluation of each epoch, and without the last checkpoint.

Milliseconds on the slowest rank, with one thread each.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from subprocess import DEVNULL

from benchmarks.harness.arguments import parser, positive, positive_numbers
from benchmarks.harness.launch import KEEPING_FREED_MEMORY, finish, start, tuned
from benchmarks.harness.program import Program, launch_in_turns
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample, read_samples

RANKS = 2
LONGEST_SECONDS = 1800.0  # of one launch: what takes longer hangs
SCRIPTS = Program({"mpi4py_loop": "mpi4py"}), Program({"numpy_loop": "hpctrain"})


def main() -> None:
    """Measure and publish."""
    options = parser(__doc__, repeats=11)
    options.add_argument("--only", choices=["jobs", "scripts"], help="default: both")
    options.add_argument("--widths", type=positive_numbers, default="64,256,1024", help="of the scripts' layers")
    options.add_argument("--epochs", type=positive, default=20, help="of each sample")
    asked = options.parse_args()
    comparisons = {"times built_in": {"factory": ["built_in"]}, "times mpi4py": {"hpctrain": ["mpi4py"]}}
    publish(measure(asked), Report("numpy_steps", (__doc__ or "").strip(), "ms", comparisons), asked)


def measure(asked: argparse.Namespace) -> Iterator[Sample]:
    """All samples."""
    if asked.only != "scripts":
        with tempfile.TemporaryDirectory() as folder:
            out = Path(folder, "samples.jsonl")
            launch("job_rank", asked.epochs, asked.repeats, out)
            yield from read_samples(out)
    if asked.only != "jobs":
        for width in asked.widths:
            yield from launch_in_turns(SCRIPTS, asked.repeats, partial(launch_script, width, asked.epochs))


def launch_script(width: int, epochs: int, program: Program, out: Path) -> None:
    """Run one example, which leaves its sample in `out`."""
    launch("script_rank", *program.contenders, width, epochs, out)


def launch(module: str, *arguments: object) -> None:
    """Run a module of this folder on all ranks, to its end."""
    variables = tuned(RANKS) | KEEPING_FREED_MEMORY | {"OMP_NUM_THREADS": "1"}
    command = ["-m", f"benchmarks.numpy_steps.{module}", *map(str, arguments)]
    finish(start(command, RANKS, variables, stdout=DEVNULL), LONGEST_SECONDS)


if __name__ == "__main__":
    main()
