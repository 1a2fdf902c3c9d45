"""One rank of `privacy`, which starts it through mpirun with the number of repeats and a file for the samples."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable
from pathlib import Path

import torch
from mpi4py import MPI
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import hpctrain
from benchmarks.harness.contenders import gloo
from benchmarks.harness.measure import in_turns, slowest_rank_seconds
from benchmarks.harness.samples import Sample, append_samples
from benchmarks.run_overhead.rank import endless

BATCH, STEPS_PER_SAMPLE = 128, 5


def cnn() -> nn.Module:
    """A small one for MNIST, with 26,010 weights."""
    first = nn.Conv2d(1, 16, 8, 2, 3), nn.ReLU(), nn.MaxPool2d(2, 1)
    second = nn.Conv2d(16, 32, 4, 2), nn.ReLU(), nn.MaxPool2d(2, 1)
    return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(512, 32), nn.ReLU(), nn.Linear(32, 10))


def mlp() -> nn.Module:
    """With 535,818 weights."""
    hidden = nn.Linear(784, 512), nn.ReLU(), nn.Linear(512, 256), nn.ReLU()
    return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(256, 10))


def of_opacus(model: nn.Module, data: TensorDataset, mode: str) -> Callable[[], None]:
    """Its step."""
    from opacus import PrivacyEngine
    from opacus.distributed import DifferentiallyPrivateDistributedDataParallel

    model, optimizer, *criteria, loader = PrivacyEngine().make_private(
        module=DifferentiallyPrivateDistributedDataParallel(model) if MPI.COMM_WORLD.size > 1 else model,
        optimizer=torch.optim.SGD(model.parameters(), 0.01, fused=True),
        criterion=nn.CrossEntropyLoss(),
        data_loader=DataLoader(data, BATCH),
        noise_multiplier=1.0,
        max_grad_norm=1.0,
        grad_sample_mode=mode,
    )
    batches, criterion = endless(loader), criteria[0] if criteria else nn.CrossEntropyLoss()

    def step() -> None:
        inputs, labels = next(batches)
        optimizer.zero_grad()
        criterion(model(inputs), labels).backward()
        optimizer.step()

    return step


def of_run(model: nn.Module, data: TensorDataset, run: hpctrain.Run) -> Callable[[], None]:
    """Its step."""
    model, optimizer = hpctrain.distribute(model, torch.optim.SGD(model.parameters(), 0.01))
    run.track(model=model, optimizer=optimizer)
    batches, losses = endless(run.loader(data, BATCH)), nn.CrossEntropyLoss(reduction="none")

    def step() -> None:
        inputs, labels = next(batches)
        optimizer.zero_grad()
        run.mean(losses(model(inputs), labels)).backward()
        optimizer.step()
        run.step()

    return step


def main(repeats: int, out: Path) -> None:
    """Measure, and append the samples to the file on rank 0."""
    comm, settings = MPI.COMM_WORLD, ("privacy.noise=1", "checkpoint.automatic=false", "run.curves=false")
    torch.manual_seed(0)
    data = TensorDataset(torch.randn(50 * BATCH, 1, 28, 28), torch.randint(10, (50 * BATCH,)))
    for build in cnn, mlp:
        with hpctrain.Run("privacy", *settings, "run.threads=1", dir=out.with_name(build.__name__)) as run:
            steps = {"hpctrain": of_run(build(), data, run), "opacus": of_opacus(build(), data, "hooks")}
            steps["opacus_ghost"] = of_opacus(build(), data, "ghost")
            for repeat, name in in_turns(steps, repeats):
                seconds = slowest_rank_seconds(comm, steps[name], STEPS_PER_SAMPLE)
                if comm.rank == 0:
                    append_samples(out, [Sample({"model": build.__name__, "ranks": comm.size}, name, repeat, seconds)])


if __name__ == "__main__":
    with gloo(), warnings.catch_warnings(action="ignore"):
        main(int(sys.argv[1]), Path(sys.argv[2]))
