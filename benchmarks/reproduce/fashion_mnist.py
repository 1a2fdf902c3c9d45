"""The ten test losses and accuracies on the page of PyTorch's tutorial "Optimizing Model Parameters".

They were read in `beginner/basics/optimization_tutorial.html` of pytorch/tutorials (commit 00687d9). An MLP of
784-512-512-10 and SGD with rate 1e-3, on unshuffled batches of 64 images of Fashion-MNIST.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from benchmarks.reproduce import data, runs
from benchmarks.reproduce.comparison import Comparison

STEPS_PER_EPOCH = 938
STOPS = ((2, 3_000), (3, 4_000))  # the ranks of a start, and the step in which it is asked to stop
LAST_RANKS = 1
LAYOUT = "2 ranks, resumed on 3, then on 1"

LOSSES = Comparison(
    what="PyTorch's tutorial: Fashion-MNIST, test losses of 10 epochs",
    layout=LAYOUT,
    published=(2.166725, 1.915486, 1.541525, 1.260237, 1.089831, 0.982440, 0.910167, 0.858248, 0.818780, 0.787271),
    ours=(),
    tolerance=1e-4,  # weights and batches are the same, so only the rounding of float32 differs
    decimals=6,
    counted="epoch",
)
ACCURACIES = Comparison(
    what="PyTorch's tutorial: Fashion-MNIST, % correct in 10 epochs",
    layout=LAYOUT,
    published=(50.9, 55.9, 58.8, 62.2, 64.1, 65.8, 66.9, 68.3, 69.5, 71.0),
    ours=(),
    tolerance=0.1,  # the last published digit
    decimals=2,
    counted="epoch",
)


def check_data(asked: argparse.Namespace) -> None:
    """Raises DataError."""
    data.check_fashion_mnist(asked.fashion_mnist)


def compare(asked: argparse.Namespace, folder: Path) -> Iterator[Comparison]:
    """Train in three starts."""
    run_dir = folder / "run"
    try:
        note = train_with_stops(run_dir, asked.fashion_mnist.resolve())
    except runs.RunError as error:
        yield replace(LOSSES, note=str(error))
        yield replace(ACCURACIES, note=str(error))
        return
    yield replace(LOSSES, ours=runs.logged(run_dir, "test_loss"), note=note)
    yield replace(ACCURACIES, ours=[100 * share for share in runs.logged(run_dir, "test_accuracy")])


def train_with_stops(run_dir: Path, fashion_mnist: Path) -> str:
    """Says what has happened. Raises RunError unless each stop was within an epoch, and was resumed from there."""
    starts = []
    steps = 0
    for ranks, stop in STOPS:
        runs.train("fashion_mnist", run_dir, [fashion_mnist, "--stop-in-step", stop], ranks, code=runs.STOPPED)
        steps, description = check_start(run_dir, ranks, steps + 1)
        if steps % STEPS_PER_EPOCH == 0:
            raise runs.RunError(f"the run stopped after step {steps:,}, which ends an epoch")
        starts.append(description)
    runs.train("fashion_mnist", run_dir, [fashion_mnist], LAST_RANKS)
    _, description = check_start(run_dir, LAST_RANKS, steps + 1)
    return f"{'; '.join([*starts, description])}; an epoch has {STEPS_PER_EPOCH} steps"


def check_start(run_dir: Path, ranks: int, first_step: int) -> tuple[int, str]:
    """The last step and a description of the last start. Raises RunError for other ranks or another first step."""
    summary = runs.summary(run_dir)
    began = round(runs.logged(run_dir, "first_step")[-1])
    description = f"a world of {summary['world_size']} made steps {began:,} to {summary['steps']:,}"
    if (summary["world_size"], began) != (ranks, first_step):
        raise runs.RunError(f"{description}, but one of {ranks} should have begun with step {first_step:,}")
    return summary["steps"], description
