"""A deep model of wide layers: as a factory, as a task, and in a loop with `Run`."""

from __future__ import annotations

from math import prod

import torch
from torch import nn

import hpctrain

POINTS = torch.randn(15, 8, generator=torch.Generator().manual_seed(1))
TRAIN, TEST = ([(point, point[:2].sin()) for point in points] for points in (POINTS[:8], POINTS[8:]))


class Adapted(nn.Module):
    """A residual layer with a low-rank term, as in LoRA."""

    def __init__(self, width, frozen):
        super().__init__()
        self.base = nn.Linear(width, width).requires_grad_(not frozen)
        self.down, self.up = nn.Linear(width, 2, bias=False), nn.Linear(2, width, bias=False)

    def forward(self, inputs):
        weights = self.base.weight.view(-1).view_as(self.base.weight)  # which a stand-in cannot do
        return (
            inputs + 0.1 * (nn.functional.linear(inputs, weights, self.base.bias) + self.up(self.down(inputs))).tanh()
        )


def wide(width, depth, frozen=False, input_shape=(8,), num_outputs=2):
    first = nn.Linear(prod(input_shape), width)
    layers = [Adapted(width, frozen) for _ in range(depth)]
    return nn.Sequential(nn.Flatten(), first, *layers, nn.Linear(width, num_outputs))


class Wide(hpctrain.Task):
    def __init__(self, width, depth, frozen=False):
        self._arguments = width, depth, frozen

    def model(self):
        return wide(*self._arguments)

    def datasets(self):
        return TRAIN, TEST

    def loss(self, outputs, batch):
        return (outputs - batch[1]).square().mean(1)


def loop(folder, width, depth, epochs, weights="", **settings):
    """Logs the validation loss after each epoch, of one step."""
    with hpctrain.Run("wide", dir=folder) as run:
        torch.manual_seed(0)
        model = hpctrain.deferred_init(wide, width, depth, frozen=True)
        optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.001)
        hpctrain.distribute(model, optimizer, **settings)
        if weights:
            hpctrain.load_weights(model, weights)
        train, test = run.loader(TRAIN, batch_size=8), run.loader(TEST, batch_size=6, shuffle=False)
        run.track(model=model, optimizer=optimizer)
        for _ in run.epochs(epochs):
            for inputs, targets in train:
                optimizer.zero_grad()
                loss = run.mean((model(inputs) - targets).square().mean(1))
                loss.backward()
                optimizer.step()
                run.step(loss=loss)
            with torch.no_grad():
                total = sum(run.sum((model(inputs) - targets).square().mean(1)) for inputs, targets in test)
            run.log(loss=total / len(TEST))
