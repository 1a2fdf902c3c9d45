"""DP-SGD on GPUs has the results of CPUs."""

from __future__ import annotations

import pytest
import torch
from support.runs_on_ranks import on_ranks  # noqa: F401
from torch import nn

import hpctrain

pytestmark = [pytest.mark.on_gpu, pytest.mark.slow]

SETTINGS = ("run.curves=false", "run.progress=none", "privacy.noise=1", "privacy.test_key=fixed")


def train(folder, device, with_mean):
    with hpctrain.Run("private", *SETTINGS, f"run.device={device}", dir=folder / device) as run:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Conv2d(2, 4, 3), nn.Flatten(), nn.Linear(16, 99), nn.Tanh(), nn.Linear(99, 3))
        data, losses = [(torch.randn(2, 4, 4), n % 3) for n in range(18)], nn.CrossEntropyLoss(reduction="none")
        optimizer = torch.optim.SGD(model.to(run.device, memory_format=torch.channels_last).parameters(), 0.1)
        hpctrain.distribute(model, optimizer, group=run.world, read_gradients=with_mean)
        run.track(model=model, optimizer=optimizer)
        for batch in run.loader(data, 3):
            inputs, targets = (tensor.to(run.device) for tensor in batch)
            optimizer.zero_grad()
            if with_mean:
                run.mean(losses(model(inputs), targets)).backward()
            else:
                hpctrain.forward_backward(model, losses, inputs, targets)
            optimizer.step()
            run.step()
    hpctrain.close(model)
    return model.cpu().state_dict()


@pytest.mark.parametrize("with_mean", [True, False])
def test_a_private_loop(group, folder, with_mean):
    torch.testing.assert_close(train(folder, "cuda", with_mean), train(folder, "cpu", with_mean))
