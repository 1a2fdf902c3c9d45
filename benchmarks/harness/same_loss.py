"""The check that contenders have done the same work: they end with the same loss."""

from __future__ import annotations

import math
import sys

import torch
from mpi4py import MPI

from benchmarks.harness.contenders import Training

# Sums of float32 in another order differ in the last of about 7 digits, and steps make differences grow.
LOSS_TOLERANCE = 1e-5


def mean_loss(training: Training) -> float:
    """The loss on the batches of all ranks. All ranks."""
    with torch.no_grad():
        mine = float(training.workload.loss(training.workload.model))
    total: float = MPI.COMM_WORLD.allreduce(mine)
    return total / MPI.COMM_WORLD.size


def check_losses(losses: dict[str, float], tolerance: float = LOSS_TOLERANCE) -> None:
    """End the job unless all who communicate have the same loss: else they have not done the same work."""
    if not all(math.isclose(loss, max(losses.values()), rel_tol=tolerance) for loss in losses.values()):
        shown = ", ".join(f"{contender} {loss:.9g}" for contender, loss in losses.items())
        if MPI.COMM_WORLD.rank == 0:
            print(f"losses differ by more than {tolerance}: {shown}", file=sys.stderr, flush=True)
        MPI.COMM_WORLD.Abort(1)
