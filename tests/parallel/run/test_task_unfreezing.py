"""A task whose callback unfreezes layers learns what a plain torch loop does, wherever it is resumed."""

import json

import pytest
import torch
from torch import nn

import hpctrain
from hpctrain.base.notes import warning_ids
from hpctrain.errors import ModelError

INPUTS = torch.randn(12, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
COMMON = "training.batch_size=12 run.curves=false run.resume=auto"
FORMAT_1 = {
    "format": 1,
    "unfrozen": ["2.weight", "2.bias"],
    "added": {"2.weight": [0, 1], "2.bias": [0, 1]},
    "switched": {"2.weight": True, "2.bias": True, "2": True},
}


def switch(model, step, optimizer=None):
    if step in (2, 4):
        layer = model[4 - step].requires_grad_().train()
        if optimizer:
            optimizer.add_param_group({"params": layer.parameters(), "lr": 0.002})
    if step == 3:
        model[3].requires_grad_(False)


class Unfreeze(hpctrain.Callback):
    def __init__(self, task):
        self.task = task

    def on_start(self, run, model):
        model[:3].requires_grad_(False)

    def on_step(self, run, model, metrics):
        switch(model, run.num_steps, self.task.growing)


class Tune(hpctrain.Task):
    growing = None

    def model(self):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 6).eval(), nn.Linear(6, 4))
        model[:3].requires_grad_(False)
        return model

    def datasets(self):
        return [torch.utils.data.TensorDataset(INPUTS.float())] * 2

    def loss(self, outputs, batch):
        return (outputs - batch[0]).square().mean(1)

    def callbacks(self):
        return [Unfreeze(self)]


class AllWeights(Tune):
    def optimizer(self, model):
        return torch.optim.Adam(model.parameters(), 0.01)


class OnlyHead(Tune):
    def optimizer(self, model):
        return torch.optim.Adam(model[3].parameters(), 0.01)


class NewGroups(OnlyHead):
    def optimizer(self, model):
        self.growing = super().optimizer(model)
        return self.growing


class FrozenAtStart(Tune):
    def model(self):
        return super().model().requires_grad_()


def plain_loop(task, decay):
    model, inputs = Tune().model().double(), INPUTS.float().double()
    optimizer = task.optimizer(model) or AllWeights().optimizer(model)
    average = torch.optim.swa_utils.AveragedModel(model, avg_fn=torch.optim.swa_utils.get_ema_avg_fn(decay))
    for step in range(1, 7):
        optimizer.zero_grad()
        task.loss(model(inputs), [inputs]).mean().backward()
        optimizer.step()
        average.update_parameters(model)
        switch(model, step, task.growing)
    return average.module.state_dict()


def fit(task, folder, stops, settings=""):
    if task.optimizer is hpctrain.Task.optimizer and "optimizer" not in settings:
        settings += " optimizer.name=adam optimizer.lr=0.01"
    for steps in stops:
        result = hpctrain.fit(task(), *f"{COMMON} run.dir={folder} training.max_steps={steps} {settings}".split())
        weights = hpctrain.state_dict(result.model)["model"]
        hpctrain.close(result.model)
    return weights, warning_ids(result.summary)


@pytest.mark.many_cases
@pytest.mark.parametrize(
    ("task", "settings"),
    [
        (Tune, ""),
        (Tune, "training.ema=0.5 training.checkpoint_activations=true"),
        (AllWeights, "parallel.shard=parameters"),
        (NewGroups, "parallel.gradient_sync=replicated"),
        (NewGroups, ""),
        (FrozenAtStart, "parallel.pipeline={stages}"),
    ],
)
def test_the_weights_are_those_of_a_plain_loop(group, folder, task, settings):
    settings = f"training.dtype=float64 {settings}".format(stages=2 - group.size % 2)
    weights, warnings = fit(task, folder, [3, 6], settings)
    expected = plain_loop(task(), 0.5 if "ema" in settings else 0.0)
    torch.testing.assert_close(weights, expected, rtol=1e-9, atol=1e-12)
    assert not warnings
    torch.testing.assert_close(
        hpctrain.load_model(folder, task=task()).module.state_dict(), expected, rtol=1e-9, atol=1e-12
    )


@pytest.mark.parametrize("settings", ["training.precision=fp16_mixed", "optimizer.name=muon", "optimizer.name=adagrad"])
@pytest.mark.slow
def test_a_resume_keeps_the_bits(folder, settings):
    whole, resumed = (fit(Tune, folder / str(stops[0]), stops, settings)[0] for stops in ([6], [4, 6]))
    torch.testing.assert_close(resumed, whole, rtol=0, atol=0)
    assert not whole["0.weight"].equal(Tune().model()[0].weight)


def test_the_stored_format(folder):
    fit(NewGroups, folder, [2])
    assert json.loads((folder / "checkpoints/step-00000002/state.json").read_text())["unfreezing"] == FORMAT_1


def test_weights_outside_of_the_optimizer_get_a_warning(folder):
    assert fit(OnlyHead, folder, [3])[1] == {"unfrozen-not-trained"}


@pytest.mark.mpi(min_size=2)
def test_replicas_with_their_own_weights_are_refused_with_advice(folder):
    with pytest.raises(ModelError, match="freeze them in on_start"):
        fit(Tune, folder, [3], "parallel.strategy=local_sgd")
