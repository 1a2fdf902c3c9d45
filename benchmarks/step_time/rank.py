"""One rank of `step_time` and of `hosts_step_time`, which start it through mpirun: measures contenders on a model."""

from __future__ import annotations

import argparse
from pathlib import Path

import torch
from mpi4py import MPI

import hpctrain
from benchmarks.harness.contenders import CONTENDERS, Training, gloo
from benchmarks.harness.measure import in_turns, slowest_rank_seconds
from benchmarks.harness.models import WORKLOADS
from benchmarks.harness.same_loss import LOSS_TOLERANCE, check_losses, mean_loss
from benchmarks.harness.samples import Sample, append_samples
from benchmarks.step_time import levers
from hpctrain.arrays.freed_memory import keep_freed_memory

STEPS_PER_SAMPLE = {"cnn": 10, "mlp": 3, "gpt": 2, "mlp_adam": 3}


def main() -> None:
    """Measure, append the samples to the file on rank 0, and check that all who communicate learned the same."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", required=True, choices=WORKLOADS)
    parser.add_argument("--contenders", required=True, help="comma-separated")
    parser.add_argument("--repeats", type=int, required=True)
    parser.add_argument("--warm-up", type=int, default=3, help="turns of one step, not counted")
    parser.add_argument("--steps", type=int, help="in a sample, after one that is not counted")
    parser.add_argument("--address", default="127.0.0.1", help="of rank 0, for Gloo")
    parser.add_argument("--levers", action="store_true", help="the contenders are those of levers.py")
    parser.add_argument("--out", type=Path, required=True)
    asked = parser.parse_args()
    hpctrain.init()
    torch.set_num_threads(1)
    keep_freed_memory()
    comm = MPI.COMM_WORLD
    contenders, tolerance = (levers.CONTENDERS, levers.LOSS_TOLERANCE) if asked.levers else (CONTENDERS, LOSS_TOLERANCE)
    with gloo(asked.address):
        trainings = {name: contenders[name](WORKLOADS[asked.model](comm.rank)) for name in asked.contenders.split(",")}
        samples = measure(trainings, asked)
        check_losses({name: mean_loss(training) for name, training in trainings.items() if name != "alone"}, tolerance)
        if comm.rank == 0:
            append_samples(asked.out, samples)


def measure(trainings: dict[str, Training], asked: argparse.Namespace) -> list[Sample]:
    """Samples of all contenders, in turns. All ranks."""
    comm = MPI.COMM_WORLD
    case = {"model": asked.model, "ranks": comm.size}
    steps = asked.steps or STEPS_PER_SAMPLE[asked.model]
    for _, training in in_turns(trainings.values(), asked.warm_up):
        training.step()
    return [
        Sample(case, name, repeat, slowest_rank_seconds(comm, trainings[name].step, steps))
        for repeat, name in in_turns(trainings, asked.repeats)
    ]


if __name__ == "__main__":
    main()
