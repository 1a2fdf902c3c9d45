"""One rank of `run_overhead`, which starts it through mpirun: the same loop with and without `Run`."""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import torch
from mpi4py import MPI
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import hpctrain
from benchmarks.harness.measure import in_turns, slowest_rank_seconds
from benchmarks.harness.samples import Sample, append_samples

BATCH_PER_RANK, FEATURES, CLASSES = 32, 256, 10
STEP_SECONDS = 0.05
STEPS_PER_SAMPLE = {"50 ms": 8, "tiny": 50}


def model_of(width: int) -> nn.Module:
    """Its layers work on 16 positions of each sample, so that a step mostly computes."""
    torch.manual_seed(0)
    hidden = nn.Linear(FEATURES // 16, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU(), nn.Linear(width, 4)
    return nn.Sequential(nn.Unflatten(1, (16, -1)), *hidden, nn.Flatten(), nn.Linear(64, CLASSES))


def width_for(seconds: float) -> int:
    """That with which the passes of a step take so long on rank 0."""
    width = 512
    for _ in range(2):
        model, times = model_of(width), []
        for _ in range(4):
            start = time.thread_time()
            model(torch.ones(BATCH_PER_RANK, FEATURES)).sum().backward()
            times.append(time.thread_time() - start)
        width = 16 * round(width * (seconds / min(times)) ** 0.5 / 16)
    return int(MPI.COMM_WORLD.bcast(width))


def endless(loader: Iterable[Any]) -> Iterator[Any]:
    """One epoch after the other."""
    while True:
        yield from loader


def measure(name: str, width: int, repeats: int, folder: Path) -> list[Sample]:
    """Both loops train one model, so that they work on the same memory."""
    comm, generator = MPI.COMM_WORLD, torch.Generator().manual_seed(0)
    inputs = torch.randn(200 * BATCH_PER_RANK * comm.size, FEATURES, generator=generator)
    data = TensorDataset(inputs, inputs[:, :CLASSES].argmax(1))
    with hpctrain.Run("overhead", "checkpoint.automatic=false", dir=folder) as run:
        torch.set_num_threads(1)
        model = model_of(width)
        model, optimizer = hpctrain.distribute(model, torch.optim.SGD(model.parameters(), 0.01, momentum=0.9))
        run.track(model=model, optimizer=optimizer)
        of_run = endless(run.loader(data, BATCH_PER_RANK * comm.size))
        of_torch = endless(DataLoader(data, BATCH_PER_RANK, sampler=DistributedSampler(data, comm.size, comm.rank)))

        def plain() -> None:
            inputs, labels = next(of_torch)
            optimizer.zero_grad()
            cross_entropy(model(inputs), labels).backward()
            optimizer.step()

        def with_run() -> None:
            inputs, labels = next(of_run)
            optimizer.zero_grad()
            loss = run.mean(cross_entropy(model(inputs), labels, reduction="none"))
            loss.backward()
            optimizer.step()
            run.step(loss=loss)

        steps, case = {"run": with_run, "plain": plain}, {"model": name, "ranks": comm.size}
        return [
            Sample(case, contender, repeat, slowest_rank_seconds(comm, steps[contender], STEPS_PER_SAMPLE[name]))
            for repeat, contender in in_turns(steps, repeats)
        ]


def main() -> None:
    """Measure, and append the samples to the file on rank 0."""
    made = argparse.ArgumentParser(description=__doc__)
    made.add_argument("--repeats", type=int, required=True)
    made.add_argument("--out", type=Path, required=True)
    asked = made.parse_args()
    world = hpctrain.init()
    torch.set_num_threads(1)
    for number, (name, width) in enumerate({"50 ms": width_for(STEP_SECONDS), "tiny": 4}.items()):
        samples = measure(name, width, asked.repeats, asked.out.with_name(f"run-{number}"))
        if world.rank == 0:
            append_samples(asked.out, samples)


if __name__ == "__main__":
    main()
