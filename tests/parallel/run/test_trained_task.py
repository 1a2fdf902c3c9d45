"""The weights of the run of a task or a script, for predictions and exports."""

from __future__ import annotations

import math

import pytest
import torch
from torch import nn

import hpctrain
from hpctrain.checkpoint.__main__ import main as checkpoint_command
from hpctrain.errors import InputError, ModelError

pytestmark = pytest.mark.most_ranks(2)
SAMPLES = torch.utils.data.TensorDataset(torch.linspace(0, 1, 24).view(8, 3), torch.ones(8))
QUIET = ("run.curves=false", "run.progress=none", "training.epochs=2", "training.batch_size=4")


class Counting(torch.optim.SGD):
    def step(self):
        super().step()
        for parameter in self.param_groups[0]["params"]:
            self.state[parameter]["count"] = self.state[parameter].get("count", 0) + 1


class Line(hpctrain.Task):
    def __init__(self, width=4, counts=False):
        self.width, self.counts, self.note = width, counts, "new"

    def model(self):
        return nn.Sequential(nn.Linear(3, self.width), nn.Dropout(), nn.Linear(self.width, 1))

    def datasets(self):
        self.note = "trained"
        return SAMPLES, SAMPLES

    def loss(self, outputs, batch):
        return (outputs[:, 0] - batch[1]).square()

    def metrics(self, outputs, batch):
        return {"undefined": outputs[:, 0] * math.nan}

    def optimizer(self, model):
        return (Counting if self.counts else torch.optim.SGD)(model.parameters(), 0.1)

    def state_dict(self):
        return {"note": self.note}

    def load_state_dict(self, state):
        self.note = state["note"]


def exported(group, folder, *arguments):
    load_file = pytest.importorskip("safetensors.torch").load_file
    path = folder / f"{group.rank}{''.join(arguments)}.safetensors"
    assert checkpoint_command(["export", str(folder), str(path), *arguments]) == 0
    return load_file(path)


@pytest.mark.parametrize("counts", [False, True], ids=["arrays", "tree"])
def test_the_model_of_a_task_is_loaded_and_exported(group, folder, counts):
    result = hpctrain.fit(Line(counts=counts), *QUIET, f"run.dir={folder}", f"parallel.pipeline={group.size}")
    expected, weights = hpctrain.predict(result.model.eval(), SAMPLES[:][0]), hpctrain.state_dict(result.model)["model"]
    random_state, trained = torch.get_rng_state(), hpctrain.load_model(folder)
    assert (trained.step, trained.task.note) == (4, "trained")
    assert torch.equal(random_state, torch.get_rng_state())
    torch.testing.assert_close(trained.predict(SAMPLES), expected)
    torch.testing.assert_close(exported(group, folder), dict(weights), rtol=0, atol=0)


def test_a_task_with_other_arguments_is_passed_again(folder):
    hpctrain.fit(Line(width=5), *QUIET, f"run.dir={folder}")
    with pytest.raises(ModelError, match=r"pass the task that was trained.*size mismatch for 0.weight"):
        hpctrain.load_model(folder)
    assert hpctrain.load_model(folder, task=Line(width=5)).outputs(torch.ones(2, 3)).shape == (2, 1)


def test_the_models_of_a_script_are_exported_by_name(group, folder, capsys):
    torch.manual_seed(0)
    actor, critic, teacher = nn.Linear(3, 1), nn.Linear(3, 2), nn.Linear(3, 4).bfloat16()
    with hpctrain.Run("script", dir=folder) as run:
        for model in (actor, critic):
            hpctrain.distribute(model, torch.optim.SGD(model.parameters(), 0.1), group=group)
        run.track(actor=actor, critic=critic, teacher=teacher, counts={"steps": 0})
        run.step(loss=0.0)
    for name, model in {"actor": actor, "critic": critic, "teacher": teacher}.items():
        expected = {key: values.float() for key, values in model.state_dict().items()}
        torch.testing.assert_close(exported(group, folder, f"--name={name}"), expected, rtol=0, atol=0)
    assert checkpoint_command(["export", str(folder), str(folder / "which")]) == 2
    assert "choose one of actor, critic, teacher" in capsys.readouterr().err
    with pytest.raises(InputError, match="is the run of a script"):
        hpctrain.load_model(folder)
