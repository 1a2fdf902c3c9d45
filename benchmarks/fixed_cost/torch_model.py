"""The model in torch, and the plain loops that several contenders share. It does not use hpctrain."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import pairwise
from statistics import fmean
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from benchmarks.fixed_cost.work import BATCH_SIZE, LEARNING_RATE, Work, layer_widths

Batches = Iterable[tuple[Tensor, Tensor]]


def network(work: Work) -> nn.Module:
    """The layers and the initial weights of the built-in MLP."""
    layers: list[nn.Module] = [nn.Flatten()]
    for inputs, outputs in pairwise(layer_widths(work.num_layers)):
        layers += [nn.Linear(inputs, outputs), nn.ReLU(), nn.Dropout(0.0)]
    model = nn.Sequential(*layers[:-2])
    model.load_state_dict(dict(zip(model.state_dict(), map(torch.from_numpy, work.weights), strict=True)))
    return model


def adam(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.Adam(model.parameters(), LEARNING_RATE, fused=True)


def dataset(work: Work) -> TensorDataset:
    return TensorDataset(torch.from_numpy(work.inputs), torch.from_numpy(work.labels))


def data_loader(work: Work, rank: int, num_ranks: int) -> DataLoader[Any]:
    """This rank's part of each batch, as torch's manual reads it."""
    samples = dataset(work)
    sampler: DistributedSampler[Any] = DistributedSampler(samples, num_ranks, rank, shuffle=False)
    return DataLoader(samples, BATCH_SIZE // num_ranks, sampler=sampler)


def indexed_batches(work: Work, rank: int, num_ranks: int) -> Iterator[tuple[Tensor, Tensor]]:
    """The same batches, by indexing the tensors."""
    inputs, labels = dataset(work).tensors
    for rows in work.rows_of_batches(rank, num_ranks):
        yield inputs[rows], labels[rows]


def train(model: nn.Module, optimizer: torch.optim.Optimizer, batches: Batches) -> None:
    """One epoch. It reads each loss, as a loop that logs does."""
    for inputs, labels in batches:
        optimizer.zero_grad()
        loss = cross_entropy(model(inputs), labels)
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        loss.item()


def evaluate(model: nn.Module, batches: Batches) -> float:
    """The mean loss of this rank's samples."""
    model.eval()
    with torch.no_grad():
        return fmean(cross_entropy(model(inputs), labels).item() for inputs, labels in batches)
