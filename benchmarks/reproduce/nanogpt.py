"""The loss that the README of karpathy/nanoGPT gives for its run on a CPU (commit 3adf61e).

4 layers, 4 heads, width 128 and context 64; 2,000 steps with batches of 12 on the characters of Tiny Shakespeare, with
that run's seed. Its figure is an estimate from 20 random batches of the validation text.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from benchmarks.reproduce import data, runs
from benchmarks.reproduce.comparison import Comparison

ESTIMATE = Comparison(
    what="nanoGPT: validation loss, 20 batches",
    layout="2 replicas",
    published=(1.88,),
    ours=(),
    tolerance=0.05,  # three standard errors of a mean of 240 windows, if their losses spread by 0.25
    decimals=4,
)
WHOLE_TEXT = replace(ESTIMATE, what="nanoGPT: ours on the whole validation text")


def check_data(asked: argparse.Namespace) -> None:
    """Raises DataError."""
    data.check_shakespeare(asked.shakespeare)


def compare(asked: argparse.Namespace, folder: Path) -> Iterator[Comparison]:
    """Train once."""
    run_dir = folder / "run"
    try:
        runs.train("nanogpt", run_dir, [asked.shakespeare.resolve()])
    except runs.RunError as error:
        yield replace(ESTIMATE, note=str(error))
        yield replace(WHOLE_TEXT, note=str(error))
        return
    note = f"the standard error of our estimate is {runs.logged(run_dir, 'standard_error')[-1]:.3f}"
    yield replace(ESTIMATE, ours=runs.logged(run_dir, "estimated_loss"), note=note)
    yield replace(WHOLE_TEXT, ours=runs.logged(run_dir, "validation_loss"))
