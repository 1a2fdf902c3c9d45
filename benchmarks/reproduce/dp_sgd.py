"""The accuracy at epsilon 3 that the README of ftramer/Handcrafted-DP gives for its CNN (commit 6568e8f).

40 epochs of DP-SGD on Fashion-MNIST: batches of 2,048, rate 4, momentum 0.9, clipping norm 0.1, noise 2.15 and delta
1e-5. Our samples and noise come from a new secret, so each run gives another accuracy.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from benchmarks.reproduce import data, runs
from benchmarks.reproduce.comparison import Comparison

ACCURACY = Comparison(
    what="Tramèr and Boneh: DP-SGD on Fashion-MNIST, % correct",
    layout="2 replicas",
    published=(86.0,),
    ours=(),
    tolerance=0.7,  # two standard errors of this accuracy on 10,000 images; the README gives no spread over seeds
    decimals=2,
)
EPSILON = Comparison(
    what="Tramèr and Boneh: epsilon, by their bound",
    layout="2 replicas",
    published=(3.0,),
    ours=(),
    tolerance=0.02,  # their noise was found by a search, and is rounded to two decimals
    decimals=3,
)


def check_data(asked: argparse.Namespace) -> None:
    """Raises DataError."""
    data.check_fashion_mnist(asked.fashion_mnist)


def compare(asked: argparse.Namespace, folder: Path) -> Iterator[Comparison]:
    """Train once. The accuracy is that of the last epoch, not of the best."""
    run_dir = folder / "run"
    try:
        runs.train("dp_sgd", run_dir, [asked.fashion_mnist.resolve()])
    except runs.RunError as error:
        yield replace(ACCURACY, note=str(error))
        yield replace(EPSILON, note=str(error))
        return
    spent = runs.summary(run_dir)["privacy"]
    note = f"hpctrain reports epsilon {spent['epsilon']:.3f} for the same {spent['steps']:,} steps, by a tighter bound"
    yield replace(ACCURACY, ours=[100 * runs.logged(run_dir, "test_accuracy")[-1]])
    yield replace(EPSILON, ours=[classic_epsilon(spent)], note=note)


def classic_epsilon(spent: Mapping[str, Any]) -> float:
    """The epsilon of a run's steps by the original conversion from Rényi privacy, which Opacus has since tightened."""
    from opacus.accountants import RDPAccountant
    from opacus.accountants.analysis.rdp import compute_rdp

    orders = RDPAccountant.DEFAULT_ALPHAS
    divergences = compute_rdp(
        q=spent["sampling_rate"], noise_multiplier=spent["noise"], steps=spent["steps"], orders=orders
    )
    pairs = zip(orders, divergences, strict=True)
    return min(float(divergence) - math.log(spent["delta"]) / (order - 1) for order, divergence in pairs)
