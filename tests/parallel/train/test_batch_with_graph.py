"""Tasks whose `collate` makes an autograd graph. Forecasts, trials and ranks without samples repeat one batch."""

from __future__ import annotations

import pytest
import torch
from support.runs_on_ranks import on_ranks  # noqa: F401
from support.scripted_trial import ScriptedTrial
from torch import nn

import hpctrain
from hpctrain.train.forecast import block_costs

pytestmark = [pytest.mark.mpi, pytest.mark.most_ranks(2)]
POINTS = torch.rand(5, 2, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
AUTO = "parallel.strategy=auto parallel.trial_seconds=10000"
SETTINGS = ("run.curves=false", "run.progress=none", "training.dtype=float64", "training.batch_size=4")


class Source(hpctrain.Task):
    """Its derivative does not pass through the graph of the batch."""

    def model(self):
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(2, 4), nn.Tanh(), nn.Linear(4, 1)).double()

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), lr=0.1)

    def datasets(self):
        return torch.utils.data.TensorDataset(POINTS), None

    def loader_options(self, dataset):
        return {"sampler": torch.utils.data.SequentialSampler(dataset)}

    def collate(self, samples):
        x = torch.stack([point for (point,) in samples]).requires_grad_()
        return {"x": x, "inputs": self.describe(x), "source": (3 * x).sin().sum(1)}

    def describe(self, x):
        return x

    def step(self, model, batch):
        (slope,) = torch.autograd.grad(model(batch["inputs"]).sum(), batch["x"], create_graph=True)
        return (slope.sum(1) - batch["source"]).square()


class Descriptors(Source):
    def describe(self, x):
        return x.cos()


def weights_of_plain_torch(task):
    model = task.model()
    optimizer = task.optimizer(model)
    for points in 2 * POINTS.split(4):  # the second batch leaves a rank without samples
        optimizer.zero_grad()
        task.step(model, task.collate([(point,) for point in points])).mean().backward()
        optimizer.step()
    return dict(model.state_dict())


@pytest.mark.parametrize("kind", [Source, Descriptors])
@pytest.mark.parametrize("setting", ["run.forecast=true", pytest.param(AUTO, marks=pytest.mark.slow)])
def test_weights_are_those_of_plain_torch(world, folder, monkeypatch, kind, setting):
    monkeypatch.setattr(block_costs, "_MOST_PASSES", 3)
    has_trial = setting == AUTO and world.group.size > 1
    script = ScriptedTrial(monkeypatch, "shard=optimizer", (100, 200)) if has_trial else None
    settings = *SETTINGS, *setting.split(), "training.epochs=2", f"run.dir={folder}", "run.resume=auto"
    result = hpctrain.fit(kind(), *settings)
    torch.testing.assert_close(dict(hpctrain.state_dict(result.model)["model"]), weights_of_plain_torch(kind()))
    assert script is None or script.num_steps == 10
