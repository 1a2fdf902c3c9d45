"""A job whose model differentiates in `forward` equals one process, also if layers add up their own gradients."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from support.saved_state import SavedState
from test_trainer import run
from torch import nn

from hpctrain import column, row
from hpctrain.launch.world import World


class Relaxation(nn.Module):
    """A step down an energy, from a place that a step without a graph has found. Its layers have 65,536 weights."""

    def __init__(self) -> None:
        super().__init__()
        self.up, self.down = nn.Linear(256, 256), nn.Linear(256, 256)

    def force(self, x: torch.Tensor, *, create_graph: bool) -> torch.Tensor:
        with torch.enable_grad():
            x = x if create_graph and x.requires_grad else x.detach().requires_grad_()
            energy = self.down(self.up(x[:, None]).tanh_()).square().sum()
            return -torch.autograd.grad(energy, x, create_graph=create_graph)[0]

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + self.force(x + self.force(x, create_graph=False), create_graph=True)


def relaxing(num_outputs: int) -> nn.Module:
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 256), Relaxation(), nn.Linear(256, num_outputs))
    model.tensor_placements = lambda: {"2.up": column(), "2.down": row()}
    return model


@pytest.mark.mpi(min_size=2)
@pytest.mark.most_ranks(2)
@pytest.mark.parametrize(
    "settings",
    [
        "training.accumulate=3",
        "training.accumulate=3 parallel.tensor=2",
        "parallel.pipeline=2 parallel.cut=[2] parallel.schedule=zero_bubble",
    ],
)
def test_weights_are_those_of_one_pass(world: World, repository: Path, tmp_path: Path, settings: str) -> None:
    job = ["model.engine=torch", "model.factory=test_derivatives_in_jobs:relaxing", "training.dtype=float64"]
    job += ["training.max_steps=2", "training.batch_size=12", "data.test_fraction=0.01"]
    alone = replace(world, group=world.group.alone())
    serial, _ = run(alone, repository, tmp_path, *job)
    expected = SavedState.of(alone.group, serial.synchronizer).values
    trainer, _ = run(world, repository, tmp_path, *job, *settings.split())
    assert trainer.final == pytest.approx(serial.final, rel=1e-9)
    found = SavedState.of(world.group, trainer.synchronizer).values
    assert found.keys() == expected.keys()
    for name, weights in found.items():
        np.testing.assert_allclose(weights, expected[name], rtol=1e-9, atol=1e-12, err_msg=name)
