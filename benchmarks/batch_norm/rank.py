"""One rank of `batch_norm`: rank.py OUT REPEATS SAMPLES..."""

from __future__ import annotations

import sys
from itertools import pairwise, product
from pathlib import Path
from statistics import median
from time import perf_counter
from typing import Any

import torch
from torch import nn

import hpctrain
from benchmarks.harness.measure import in_turns
from benchmarks.harness.samples import Sample, append_samples

STEPS = 10
CONTENDERS = {"local": "false", "synchronised": "true"}


class Block(nn.Sequential):
    """A residual block."""

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        """Add the input to the result of the layers."""
        return torch.relu(input + super().forward(input))  # type: ignore[no-untyped-call,unused-ignore]


def convolution(channels: int = 32) -> list[nn.Module]:
    """A convolution to 32 channels, and its BatchNorm."""
    return [nn.Conv2d(channels, 32, 3, padding=1, bias=False), nn.BatchNorm2d(32)]


def resnet() -> nn.Module:
    """Eight blocks."""
    blocks = (Block(*convolution(), nn.ReLU(), *convolution()) for _ in range(8))
    return nn.Sequential(*convolution(3), *blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(32, 10))


def mlp() -> nn.Module:
    """Three hidden layers."""
    widths = pairwise((3072, 64, 64, 64))
    hidden = (layer for pair in widths for layer in (nn.Linear(*pair), nn.BatchNorm1d(64), nn.ReLU()))
    return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(64, 10))


class Images(hpctrain.Task, hpctrain.Callback):
    """Random images, and the times at which the steps end."""

    def __init__(self, build: Any, num_samples: int) -> None:
        self.build, self.num_samples = build, num_samples
        self.times: list[float] = []

    def datasets(self) -> Any:
        """Only for training."""
        images, labels = torch.randn(self.num_samples, 3, 32, 32), torch.randint(10, (self.num_samples,))
        return torch.utils.data.TensorDataset(images, labels), None

    def model(self) -> Any:
        """A new one for each job."""
        return self.build()

    def loss(self, outputs: Any, batch: Any) -> torch.Tensor:
        """One value for each sample."""
        return nn.functional.cross_entropy(outputs, batch[1], reduction="none")

    def callbacks(self) -> list[hpctrain.Callback]:
        """The task times its own steps."""
        return [self]

    def on_step(self, *_: Any) -> None:
        """Note the time."""
        self.times.append(perf_counter())


def main(out: Path, repeats: int, sizes: list[int]) -> None:
    """Measure, and append the samples to the file on rank 0."""
    world = hpctrain.init()
    for build, size in product((mlp, resnet), sizes):
        for repeat, name in in_turns(CONTENDERS, repeats):
            task = Images(build, STEPS * size * world.size)
            settings = [f"model.sync_batch_norm={CONTENDERS[name]}", f"training.batch_per_rank={size}"]
            settings += ["training.epochs=1", "run.threads=1", "run.curves=false", "run.checks=false"]
            hpctrain.fit(task, *settings, f"run.dir={out.with_name(f'{build.__name__}-{size}-{name}-{repeat}')}")
            seconds = max(world.comm.gather_objects(median(end - start for start, end in pairwise(task.times))))
            if world.rank == 0:
                case: dict[str, str | int] = {"model": build.__name__, "samples": size, "ranks": world.size}
                append_samples(out, [Sample(case, name, repeat, seconds)])


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), [*map(int, sys.argv[3:])])
