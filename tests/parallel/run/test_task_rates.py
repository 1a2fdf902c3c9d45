"""A task's schedulers and optimizers have the effect that they have in a loop, and `fit` returns what it evaluated."""

from __future__ import annotations

from math import cos, pi

import pytest
import torch
from support import custom_optimizers as custom
from torch.optim import lr_scheduler

import hpctrain
from hpctrain.errors import ModelError

pytestmark = [pytest.mark.slow, pytest.mark.most_ranks(2)]
INPUTS = torch.randn(8, 3, generator=torch.Generator().manual_seed(0))
QUIET = ("run.curves=false", "run.progress=none", "run.count_flops=false", "training.batch_size=4", "run.resume=auto")


class Watched(hpctrain.Task, hpctrain.Callback):
    kind = torch.optim.SGD

    def model(self):
        return torch.nn.Linear(3, 3)

    def datasets(self):
        return (torch.utils.data.TensorDataset(INPUTS, INPUTS),) * 2

    def loss(self, outputs, batch):
        return (outputs - batch[1]).square().mean(1)

    def optimizer(self, model):
        self.rates = []
        self.updates = self.kind([{"params": model.parameters(), "lr": 0.1}])
        return self.updates

    def callbacks(self):
        return [self]

    def on_step(self, run, model, metrics):
        self.rates.append(metrics["learning_rate"])


class Halving(Watched):
    def on_step(self, run, model, metrics):
        super().on_step(run, model, metrics)
        if run.num_steps % 2 == 0:
            self.updates.param_groups[0]["lr"] /= 2


class Cosine(Watched):
    def schedule(self, optimizer, total_steps):
        return lr_scheduler.CosineAnnealingLR(optimizer, total_steps)


class Maximum(Watched):
    def schedule(self, optimizer, total_steps):
        return lr_scheduler.ReduceLROnPlateau(optimizer, mode="max")


class ScheduleFree(Watched):
    kind = custom.Interpolating


class Wrapper(custom.SharpnessAware):
    def step(self):
        self.inner.step()


class Wrapped(Watched):
    kind = Wrapper


def fit(task, folder, epochs, *settings):
    return hpctrain.fit(task, *QUIET, f"run.dir={folder}", f"training.epochs={epochs}", *settings)


def loss_of(model):
    return (model(INPUTS) - INPUTS).square().mean().item()


@pytest.mark.parametrize(
    ("kind", "rates"),
    [(Halving, [0.05, 0.05, 0.025, 0.025]), (Cosine, [0.05 + 0.05 * cos(pi * step / 6) for step in range(2, 6)])],
)
def test_rates_of_an_extended_run(kind, rates, folder):
    fit(kind(), folder, 1)
    task = kind()
    fit(task, folder, 3)
    assert task.rates == pytest.approx(rates)


def test_the_loss_is_not_maximized(folder):
    with pytest.raises(ModelError, match='use mode="min"'):
        fit(Maximum(), folder, 1)


@pytest.mark.parametrize("setting", ["shard=none", "shard=parameters", "strategy=gossip", "strategy=parameter_server"])
def test_the_result_has_the_average(setting, folder):
    result = fit(Watched(), folder, 2, "training.ema=0.8", f"parallel.{setting}")
    hpctrain.close(result.model)
    assert loss_of(result.model) == pytest.approx(result.summary["final"]["test_loss"])


@pytest.mark.parametrize(("kind", "shard"), [(ScheduleFree, "none"), (ScheduleFree, "parameters"), (Wrapped, "none")])
def test_custom_optimizers_resume_and_save_what_was_evaluated(kind, shard, folder):
    expected = fit(kind(), folder / "whole", 3).summary["final"]["test_loss"]
    for epochs in (1, 3):
        task = kind()
        result = fit(task, folder / "resumed", epochs, f"parallel.shard={shard}")
    assert not task.updates.param_groups[0].get("train_mode")
    assert result.summary["final"]["test_loss"] == pytest.approx(expected)
    assert loss_of(hpctrain.load_model(folder / "resumed", task=kind()).module) == pytest.approx(expected)
