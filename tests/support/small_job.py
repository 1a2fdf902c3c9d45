"""A small job of classification in torch that tests of strategies share: model, batches, loss."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import torch

from hpctrain import Group

SAMPLES = 24  # of a global batch; not divided by 5, but by every world size of the tests


def make_model(seed: int = 0) -> torch.nn.Module:
    """147 weights."""
    torch.manual_seed(seed)
    return torch.nn.Sequential(torch.nn.Linear(5, 16), torch.nn.Tanh(), torch.nn.Linear(16, 3)).double()


def global_batch(step: int, dtype: torch.dtype = torch.float64) -> tuple[torch.Tensor, torch.Tensor]:
    """Of all ranks together, with targets at random."""
    random = np.random.default_rng(step)
    inputs = torch.from_numpy(random.normal(size=(SAMPLES, 5))).to(dtype)
    return inputs, torch.from_numpy(random.integers(0, 3, SAMPLES))


def learnable_batch(step: int) -> tuple[torch.Tensor, torch.Tensor]:
    """With targets that follow from the inputs."""
    inputs, _ = global_batch(step)
    return inputs, inputs[:, :3].argmax(1)


def loss_of(model: torch.nn.Module, inputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """The mean over samples."""
    return torch.nn.functional.cross_entropy(model(inputs), targets)


def flat(model: torch.nn.Module) -> torch.Tensor:
    """All weights in one vector."""
    return torch.cat([parameter.detach().reshape(-1) for parameter in model.parameters()])


def train_serially(
    model: torch.nn.Module,
    make_optimizer: Callable[..., torch.optim.Optimizer],
    steps: int,
    clip: float,
    batch: Callable = global_batch,
) -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    """The oracle: the whole batch in one process, no communication. A `clip` of 0 clips nothing."""
    optimizer = make_optimizer(model.parameters())
    for step in range(steps):
        optimizer.zero_grad()
        loss_of(model, *batch(step)).backward()
        if clip:
            torch.nn.utils.clip_grad_norm_(model.parameters(), clip)
        optimizer.step()
    return model, optimizer


def check_equal(group: Group, model: torch.nn.Module, expected: list[torch.Tensor], rtol: float = 1e-11) -> None:
    """The weights are the expected ones, and the same bits on all ranks."""
    for parameter, serial in zip(model.parameters(), expected, strict=True):
        torch.testing.assert_close(parameter.detach(), serial, rtol=rtol, atol=1e-12)
    weights = b"".join(parameter.detach().numpy().tobytes() for parameter in model.parameters())
    assert len(set(group.comm.gather_objects(weights))) == 1
