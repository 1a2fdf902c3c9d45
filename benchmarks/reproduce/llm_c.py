"""The ten losses that `test_gpt2.c` of karpathy/llm.c expects (commit f1e2ace), with that test's tolerance.

GPT-2 124M in float32 without dropout, and AdamW with rate 1e-4 and decay 0.01, on the first 4 x 64 tokens of Tiny
Shakespeare.
"""

from __future__ import annotations

import argparse
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from benchmarks.reproduce import data, runs
from benchmarks.reproduce.comparison import Comparison

LOSSES = Comparison(
    what="llm.c: GPT-2, losses of 10 steps",
    layout="",
    published=(5.270007, 4.059707, 3.375123, 2.800783, 2.315382, 1.849029, 1.394656, 0.999147, 0.624080, 0.376511),
    ours=(),
    tolerance=1e-2,
    decimals=6,
    counted="step",
)

KILLED = "2 replicas, one killed"
KILL_IN_STEP = 7
LAYOUTS = {
    "2 replicas": [],
    # On the path for CPUs, the ranks of one node would share one copy of the weights, and gather nothing.
    "2 shards": ["--shard", "parameters", "--device-path", "gloo"],
    "2 tensor-parallel ranks": ["--tensor", 2],
    "2 stages": ["--pipeline", 2],
    KILLED: ["--save-every", 5, "--kill-in-step", KILL_IN_STEP],
}


def check_data(asked: argparse.Namespace) -> None:
    """Raises DataError."""
    data.check_shakespeare(asked.shakespeare)
    data.gpt2_folder()


def compare(asked: argparse.Namespace, folder: Path) -> Iterator[Comparison]:
    """Train on each layout."""
    run_dir = folder / "run"
    for layout, layout_options in LAYOUTS.items():
        options = [data.gpt2_folder(), asked.shakespeare.resolve(), *layout_options]
        try:
            if layout == KILLED:
                runs.train_supervised("llm_c", run_dir, options)
                note = check_recovery(run_dir)
            else:
                runs.train("llm_c", run_dir, options)
                note = ""
            yield replace(LOSSES, layout=layout, ours=runs.logged(run_dir, "loss"), note=note)
        except runs.RunError as error:
            yield replace(LOSSES, layout=layout, note=str(error))
        shutil.rmtree(run_dir, ignore_errors=True)  # a checkpoint has 1.5 GB


def check_recovery(run_dir: Path) -> str:
    """Says what has happened. Raises RunError unless a rank was killed, and a later start went on from a save."""
    # The step identifies the kill. The recorded cause cannot: under mpirun the supervisor does not learn the signal.
    failed_steps = [restart["step"] + 1 for restart in runs.restarts(run_dir)]
    if failed_steps != [KILL_IN_STEP]:
        raise runs.RunError(f"the supervisor has recorded failures in steps {failed_steps}, not in {KILL_IN_STEP}")
    first_step = round(runs.logged(run_dir, "first_step")[-1])
    if not 1 < first_step <= KILL_IN_STEP:
        raise runs.RunError(f"the start after the kill began with step {first_step}")
    return f"a rank got SIGKILL in step {KILL_IN_STEP}, and the supervisor resumed the run with step {first_step}"
