"""A user's module follows the same rules, whether `model.factory` or a task returns it."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import hpctrain
from hpctrain.nn.torch_dropout import KeyedDropout
from hpctrain.run.start.load import load_continued
from hpctrain.train.run import run_job, run_of
from hpctrain.train.tasks.torch_task_draws import FactoryDraws

pytestmark = pytest.mark.most_ranks(2)
both_ways = pytest.mark.parametrize("way", ["model", "task"])


class AlwaysFrozen(nn.BatchNorm1d):
    def train(self, mode=True):
        return super().train(False)


class Unlisted(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(64, 64) for _ in range(2))
        self.head = nn.Linear(64, 10)

    def forward(self, x):
        x = x.flatten(1)
        for layer in self.layers:
            x = layer(x)
        return self.head(x)


def model(kind):
    if kind == "unlisted":
        return Unlisted()
    if kind == "new_head":
        return nn.Sequential(nn.Flatten(), nn.BatchNorm1d(64)).eval().requires_grad_(False).append(nn.Linear(64, 10))
    block = nn.Sequential(nn.Linear(8, 8), nn.Dropout(0.5))
    layers = {"frozen": [nn.BatchNorm1d(8).eval(), AlwaysFrozen(8), nn.BatchNorm1d(8)], "repeated": [block, block]}
    module = nn.Sequential(nn.Flatten(), nn.Linear(64, 8), *layers.get(kind, ()), nn.Linear(8, 10))
    module.tensor_placements = lambda: {"2": hpctrain.classes()}
    return module


class Digits(hpctrain.Task):
    def __init__(self, kind):
        self.kind = kind

    def model(self):
        return model(self.kind)

    def datasets(self):
        data = torch.utils.data.TensorDataset(torch.randn(16, 64), torch.arange(16) % 10)
        return data, data

    def loss(self, outputs, batch):
        return hpctrain.cross_entropy(outputs, batch[1], reduction="none")


task = Digits


def trained(world, folder, way, kind, *settings):
    settings += f"{way}.factory={__name__}:{way}", f'{way}.options={{kind="{kind}"}}', f"run.dir={folder}"
    settings += "training.max_steps=2", "training.batch_size=8", "training.dtype=float64", "run.curves=false"
    settings += ("data.test_fraction=0.005",) if way == "model" else ()
    loaded = world.ranks.once(lambda: load_continued(None, settings, world.group.size, by_mpi=True))
    return run_job(run_of(loaded.job, world), loaded)


@both_ways
def test_frozen_statistics_stay_frozen_across_evaluations(world, folder, way):
    module = trained(world, folder, way, "frozen", "training.evaluate_every_steps=1").engine.module
    assert [int(module[number].num_batches_tracked) for number in (2, 3, 4)] == [0, 0, 2]


@both_ways
def test_frozen_weights_with_changing_statistics_get_a_note(world, folder, way):
    notes = trained(world, folder, way, "new_head").run.summary["notes"]
    assert any('"1" has frozen weights' in note["text"] for note in notes)


@both_ways
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    ("kind", "settings"),
    [
        ("unlisted", ["parallel.pipeline=2"]),
        ("repeated", ["parallel.pipeline=2", "parallel.cut=[3]"]),
        pytest.param("plain", ["parallel.tensor=2", "run.forecast=true"], marks=pytest.mark.slow),
    ],
)
def test_a_divided_model_has_the_results_of_replicas(world, folder, way, kind, settings):
    expected = trained(world, folder / "replicas", way, kind).final
    assert trained(world, folder / "divided", way, kind, *settings).final == pytest.approx(expected, rel=1e-12)


def test_each_call_of_a_factorys_dropout_has_its_own_mask_and_moves_no_other_draw():
    dropout, ids, ones = KeyedDropout(0.5, seed=0, name="a"), torch.arange(4), torch.ones(4, 32, requires_grad=True)
    dropout.key(3, ids)
    of_built_in = dropout(ones)
    torch.manual_seed(2**63 + 7)
    noise = torch.rand(5)
    torch.manual_seed(2**63 + 7)
    dropout.follow(ids, FactoryDraws(3, 2**63 + 7).next_key)
    first, second = (checkpoint(dropout, ones, use_reentrant=False) for _ in range(2))
    assert torch.equal(torch.rand(5), noise)
    assert torch.equal(first, of_built_in)
    assert not torch.equal(first, second)
    (first + 10 * second).sum().backward()
    assert torch.equal(ones.grad, first + 10 * second)
