"""What the ranks of all tools share: model, data, optimizer, schedule and clock, for the job in the current folder."""

from __future__ import annotations

import json
import math
import os
import time
from functools import cache
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, TensorDataset

from benchmarks.trainers.jobs import NUM_TEST_SAMPLES, Job

WIDTH = 512


@cache
def job() -> Job:
    return Job(**json.loads(Path("job.json").read_text()))


class Clock(nn.Module):
    """The first layer of a model. On rank 0 it writes down when each training pass begins."""

    def __init__(self) -> None:
        super().__init__()
        self.is_first_rank = all(os.environ.get(name, "0") == "0" for name in ("OMPI_COMM_WORLD_RANK", "LOCAL_RANK"))

    def forward(self, images: Tensor) -> Tensor:
        if self.is_first_rank and self.training and torch.is_grad_enabled():
            with open("passes.txt", "a") as file:
                print(time.time(), file=file)
        return images


class RowsAsTokens(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Linear(8, WIDTH)
        self.positions = nn.Parameter(0.1 * torch.randn(8, WIDTH))

    def forward(self, images: Tensor) -> Tensor:
        tokens: Tensor = self.embedding(images[:, 0])
        return tokens + self.positions


def cnn() -> list[nn.Module]:
    """The model of `make train`, with 35,914 weights."""
    layers: list[nn.Module] = []
    for before, after in (1, 32), (32, 64):
        layers += [nn.Conv2d(before, after, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)]
    return [*layers, nn.Flatten(), nn.Linear(256, 64), nn.ReLU(), nn.Dropout(job().dropout), nn.Linear(64, 10)]


def transformer() -> list[nn.Module]:
    """It has 12.7 M weights."""
    blocks = [
        nn.TransformerEncoderLayer(WIDTH, 8, 4 * WIDTH, job().dropout, batch_first=True, norm_first=True)
        for _ in range(4)
    ]
    return [RowsAsTokens(), *blocks, nn.LayerNorm(WIDTH), nn.Flatten(), nn.Linear(8 * WIDTH, 10)]


def network() -> nn.Sequential:
    """With the same weights in every tool."""
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return nn.Sequential(Clock(), *{"cnn": cnn, "transformer": transformer}[job().model]())


def adamw(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), job().lr, weight_decay=job().weight_decay, fused=True)


def cosine(optimizer: torch.optim.Optimizer) -> torch.optim.lr_scheduler.LRScheduler:
    """The schedule of that name in hpctrain."""

    def factor(step: int) -> float:
        if step + 1 < job().warmup_steps:
            return (step + 1) / job().warmup_steps
        done = (step + 1 - job().warmup_steps) / (job().epochs * job().steps - job().warmup_steps)
        return (1 + math.cos(math.pi * done)) / 2

    return torch.optim.lr_scheduler.LambdaLR(optimizer, factor)


def samples(part: str) -> TensorDataset:
    with np.load("data.npz") as arrays:
        return TensorDataset(torch.from_numpy(arrays[f"x_{part}"]), torch.from_numpy(arrays[f"y_{part}"]))


def loader(part: str, rank: int, *, is_tuned: bool = False) -> DataLoader[tuple[Tensor, ...]]:
    """A rank's batches of "train" or "test". A tuned one gathers each at once."""
    dataset = samples(part)
    sampler: DistributedSampler[int] = DistributedSampler(dataset, job().ranks, rank, job().shuffle and part == "train")
    batch_size = job().batch_size // job().ranks
    if is_tuned:
        return DataLoader(dataset, None, sampler=BatchSampler(sampler, batch_size, drop_last=False))
    return DataLoader(dataset, batch_size, sampler=sampler)


def set_epoch(batches: DataLoader[tuple[Tensor, ...]], epoch: int) -> None:
    sampler = batches.sampler.sampler if isinstance(batches.sampler, BatchSampler) else batches.sampler
    sampler.set_epoch(epoch)


def part_of_test_loss(model: nn.Module, batches: DataLoader[tuple[Tensor, ...]]) -> Tensor:
    """The sum of this over all ranks is the mean loss."""
    model.eval()
    with torch.no_grad():
        losses = [nn.functional.cross_entropy(model(images), labels, reduction="sum") for images, labels in batches]
    model.train()
    return torch.stack(losses).sum() / NUM_TEST_SAMPLES


def log_test_loss(loss: Tensor) -> None:
    """Rank 0. The file has the form of hpctrain's."""
    Path("run").mkdir(exist_ok=True)
    with open("run/metrics.jsonl", "a") as file:
        print(json.dumps({"test_loss": loss.item()}), file=file)
