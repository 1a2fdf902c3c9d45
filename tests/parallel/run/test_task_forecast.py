"""Forecasts for tasks: `parallel.strategy=auto`, `run.forecast`, `hpctrain plan`, and the check of memory."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest
import torch
from torch import nn

import hpctrain
from hpctrain import plan
from hpctrain.errors import MemoryShortage
from hpctrain.train.forecast import block_costs, choose_strategy

QUIET = ("run.curves=false", "run.progress=none", "training.dtype=float64", "training.batch_size=16")


class Net(nn.Module):
    def __init__(self, norm=nn.Identity):
        super().__init__()
        self.first, self.head = nn.Linear(3, 6), nn.Linear(6, 1)
        self.blocks = nn.ModuleList(
            nn.Sequential(nn.Linear(6, 8), norm(8), nn.Tanh(), nn.Linear(8, 6), nn.Dropout(0.2)) for _ in range(3)
        )

    def forward(self, x):
        hidden = self.first(x)
        for block in self.blocks:
            hidden = block(hidden)
        return {"value": self.head(hidden)[:, 0]}

    def tensor_placements(self):
        return {"blocks.*.0": hpctrain.column(), "blocks.*.3": hpctrain.row()}


class Fit(hpctrain.Task):
    """Its model exists before the run, and its loss has a state."""

    def __init__(self, norm=nn.Identity):
        torch.manual_seed(1)
        self.net, self.calls = Net(norm), torch.zeros(())

    def model(self):
        return self.net

    def datasets(self):
        samples = torch.utils.data.TensorDataset(torch.randn(32, 3), torch.randn(32))
        return samples, samples

    def loss(self, outputs, batch):
        self.calls += 1
        return (outputs["value"] - batch[1]).square()


class WithStep(Fit):
    def step(self, model, batch):
        return self.loss(model(batch[0]), batch)


class WithHook(Fit):
    def model(self):
        self.kept = []
        self.net.blocks[0].register_forward_hook(lambda *given: self.kept.append(given[-1]))
        return self.net

    def loss(self, outputs, batch):
        return super().loss(outputs, batch) + self.kept[-1].square().mean(1)


class WithAdafactor(Fit):
    def optimizer(self, model):
        return torch.optim.Adafactor(model.parameters())


class Huge(Fit):
    def model(self):
        return nn.Sequential(nn.Linear(3, 10**6), nn.Linear(10**6, 10**6))


@pytest.fixture(autouse=True)
def _few_passes(monkeypatch):
    monkeypatch.setattr(block_costs, "_MOST_PASSES", 3)


def fit(task, folder, *settings):
    result = hpctrain.fit(task, *QUIET, "training.epochs=1", f"run.dir={folder}", "run.resume=auto", *settings)
    return dict(hpctrain.state_dict(result.model)["model"]), result.summary


@pytest.mark.most_ranks(2)
@pytest.mark.parametrize("axis", ["data", "pipeline", "tensor"])
@pytest.mark.many_cases
def test_a_forecast_changes_neither_the_task_nor_its_results(group, folder, axis):
    tasks, mesh = (Fit(), Fit()), f"parallel.{axis}={group.size}"
    weights, summary = fit(tasks[0], folder / "timed", mesh, "run.forecast=true")
    torch.testing.assert_close(weights, fit(tasks[1], folder / "plain", mesh)[0], rtol=0, atol=0)
    assert tasks[0].calls == tasks[1].calls
    assert len(summary["block_costs"]["blocks"]) == (3 if axis == "pipeline" and group.size > 1 else 1)


@pytest.mark.slow
@pytest.mark.mpi(min_size=2)
@pytest.mark.most_ranks(2)
@pytest.mark.parametrize(
    ("make", "stages", "shards"),
    [
        (Fit, True, True),
        (WithStep, False, True),
        (WithHook, False, True),
        (lambda: Fit(nn.BatchNorm1d), False, True),
        (WithAdafactor, True, False),
    ],
    ids=["plain", "step", "hook", "batch norm", "adafactor"],
)
@pytest.mark.many_cases
def test_auto_only_considers_what_the_task_can_do(group, folder, monkeypatch, make, stages, shards):
    choose, seen = choose_strategy.choose, []

    def most_divided(*arguments):
        choice = choose(*arguments, thorough=True)
        seen.extend(option.job.parallel for option in choice.options)
        return replace(
            choice, rival=None, taken=max(choice.options, key=lambda option: (option.degrees[1], str(option)))
        )

    monkeypatch.setattr(choose_strategy, "choose", most_divided)
    fit(make(), folder, "parallel.strategy=auto")
    chosen, num_seen = json.loads((folder / "job.json").read_text())["parallel"], len(seen)
    assert chosen["pipeline"] == 1 + stages
    if group.rank == 0:
        assert any(parallel.shard != "none" for parallel in seen) == shards
    fit(make(), folder, "parallel.strategy=auto", "training.epochs=2")
    assert (json.loads((folder / "job.json").read_text())["parallel"], len(seen)) == (chosen, num_seen)


@pytest.mark.most_ranks(2)
@pytest.mark.parametrize("strategy", ["all_reduce", "auto"])
def test_a_model_that_is_too_large_is_refused(folder, strategy):
    with pytest.raises(MemoryShortage, match=r"task.factory=.*Huge.* has 1,000,005,000,000 weights"):
        fit(Huge(), folder, f"parallel.strategy={strategy}")


@pytest.mark.most_ranks(1)
@pytest.mark.parametrize(
    ("task", "settings", "expected"),
    [
        ("Fit", ["parallel.strategy=auto"], "pipeline=2 cut="),
        ("Fit", ["parallel.pipeline=2", "parallel.tensor=2"], "activations that 2 ranks sum"),
        ("Fit", ["parallel.pipeline=2", "training.precision=bf16_mixed"], "schedule: 1f1b"),
        ("WithStep", ["training.precision=bf16_mixed"], "samples a second"),
        ("Huge", ["parallel.pipeline=2"], "no forecast of the time"),
    ],
)
def test_plan(capsys, monkeypatch, task, settings, expected):
    monkeypatch.setattr("hpctrain.launch.cores.set_threads", lambda number: None)
    assert plan.main([f"task.factory={__name__}:{task}", "training.batch_size=16", *settings, "--ranks", "4"]) == 0
    assert expected in capsys.readouterr().out
