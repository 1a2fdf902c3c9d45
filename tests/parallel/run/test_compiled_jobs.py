"""`training.compile` compiles the model of a built-in job and of a task, and changes no result."""

from __future__ import annotations

from itertools import product

import pytest
import torch

import hpctrain
from hpctrain.run.start.load import load_continued
from hpctrain.train import fit
from hpctrain.train.run import run_job, run_of

pytestmark = pytest.mark.slow


class Line(hpctrain.Task):
    def model(self):
        return torch.nn.Sequential(torch.nn.Linear(3, 8), torch.nn.Dropout(0.1), torch.nn.Tanh(), torch.nn.Linear(8, 1))

    def datasets(self):
        return [(x, x.sum()) for x in torch.randn(32, 3)], None

    def loss(self, outputs, batch):
        return (outputs[:, 0] - batch[1]).square()


@pytest.mark.parametrize(
    ("model", "mesh"),
    [
        *product(["task.factory=a:Line", "model.kind=mlp"], ["shard=none", "shard=parameters", "pipeline=2"]),
        ("model.kind=mlp", "tensor=2"),
    ],
)
def test_results_are_those_without_compiling(group, folder, monkeypatch, model, mesh):
    graphs = []

    def backend(graph, _):
        graphs.append(graph)
        return graph.forward

    torch.compiler.reset()
    monkeypatch.setattr("hpctrain.torch_support.internals.lookup_backend", lambda _: backend)
    common = [model, "run.curves=false", "run.progress=none", "training.max_steps=3", "training.batch_size=16"]
    common += [f"parallel.{mesh}"] * (group.size % 2 == 0)
    finals = []
    for value in ("false", "true"):
        assert not graphs
        loaded = load_continued(None, [*common, f"training.compile={value}", f"run.dir={folder / value}"], group.size)
        run = run_of(loaded.job, fit.joined_world())
        run_job(run, loaded, task=Line() if loaded.job.has_task else None)
        finals.append({name: mean for name, mean in run.summary["final"].items() if "loss" in name})
    assert graphs
    assert finals[0]
    assert finals[1] == pytest.approx(finals[0], rel=1e-5)
