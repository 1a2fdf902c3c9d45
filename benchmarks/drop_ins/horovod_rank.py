"""One rank of Horovod itself, for `drop_ins`, in its own environment."""

from __future__ import annotations

import argparse
import json
from pathlib import Path

import torch
from mpi4py import MPI

from benchmarks.harness.measure import slowest_rank_seconds
from benchmarks.harness.models import Workload, mlp


def main() -> None:
    """Measure, and append the samples to the file on rank 0."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--batch", type=int, required=True, help="samples of a rank in a step")
    parser.add_argument("--repeats", type=int, required=True)
    parser.add_argument("--steps", type=int, required=True, help="in a sample, after one that is not counted")
    parser.add_argument("--out", type=Path, required=True)
    asked = parser.parse_args()
    torch.set_num_threads(1)
    workload = mlp(MPI.COMM_WORLD.rank, asked.batch)
    seconds = {"alone_original": measure(workload, sgd(workload), asked)}
    import horovod.torch as hvd

    hvd.init()  # not earlier: its thread uses the processor even if nothing is sent
    workload = mlp(hvd.rank(), asked.batch)
    optimizer = hvd.DistributedOptimizer(sgd(workload), workload.model.named_parameters())
    seconds["horovod_original"] = measure(workload, optimizer, asked)
    if hvd.rank() == 0:
        case = {"model": "mlp", "ranks": hvd.size(), "batch": asked.batch}
        with asked.out.open("a", encoding="utf-8") as file:
            for name, values in seconds.items():
                for repeat, value in enumerate(values):
                    sample = {"case": case, "contender": name, "repeat": repeat, "value": value}
                    file.write(f"{json.dumps(sample)}\n")


def sgd(workload: Workload) -> torch.optim.Optimizer:
    return torch.optim.SGD(workload.model.parameters(), lr=0.01, momentum=0.9, fused=True)


def measure(workload: Workload, optimizer: torch.optim.Optimizer, asked: argparse.Namespace) -> list[float]:
    """Seconds of a step on the slowest rank, in each repeat. All ranks."""

    def step() -> None:
        workload.loss(workload.model).backward()
        optimizer.step()
        optimizer.zero_grad()

    return [slowest_rank_seconds(MPI.COMM_WORLD, step, asked.steps) for _ in range(asked.repeats)]


if __name__ == "__main__":
    main()
