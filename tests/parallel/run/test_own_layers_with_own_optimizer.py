"""A user's subclass of `optim.Optimizer` makes the steps of the built-in one on any mesh, and resumes on another."""

import numpy as np
import pytest
from support.id_models import network
from support.jobs_without_file import fit
from support.own_optimizers import Lars, PlainAdam
from support.short_run import train

import hpctrain
from hpctrain import nn, optim

MLP = "model.engine=numpy", "model.kind=mlp", "model.hidden=[8,8]", "training.dtype=float64", "schedule.name=constant"
OWN = "optimizer.name=support.own_optimizers:PlainAdam"
SHARED = "optimizer.weight_decay=0.1", 'optimizer.lr_factors={"*.bias"=2}'


def test_a_job_resumes_on_other_meshes(world, folder):
    expected = fit(folder, *MLP, *SHARED, "optimizer.beta1=0.8", "training.max_steps=8", f"run.dir={folder / 'ours'}")
    meshes = [
        f"parallel.pipeline={2 - world.group.size % 2}",
        "parallel.pipeline=1 parallel.shard=parameters",
        "parallel.shard=gradients",
        "parallel.shard=none",
    ]
    job = *MLP, *SHARED, OWN, "optimizer.options.beta1=0.8", "optimizer.options.amsgrad=False", "run.resume=auto"
    for number, mesh in enumerate(meshes, start=1):
        result = fit(folder, *job, *mesh.split(), f"training.max_steps={2 * number}")
    assert result.summary["final"]["test_loss"] == pytest.approx(expected.summary["final"]["test_loss"], rel=1e-9)


@pytest.mark.parametrize("mesh", ["shard", "pipeline"])
def test_a_loop_clips_and_steps_as_one_process(group, mesh):
    x, y = np.arange(36).reshape(12, 3) % 11, np.linspace(-9, 9, 12)[:, None]
    alone, model = network(np, "float64", 0, 1), network(np, "float64", 0, 1)
    ours, own = optim.Adam(alone.named_parameters(), lr=0.1), PlainAdam(model.named_parameters(), lr=0.1)
    options = {"pipeline": 2 - group.size % 2} if mesh == "pipeline" else {"shard": "gradients"}
    hpctrain.distribute(model, own, clip_norm=0.5, read_gradients=False, group=group, **options)
    number, count = hpctrain.replica(model)
    for _ in range(3):
        ours.zero_grad()
        alone.backward(nn.mean_squared_error(np, alone.forward(x), y)[1] / len(x))
        norm = np.sqrt(sum((parameter.gradient**2).sum() for _, parameter in alone.named_parameters()))
        assert norm > 0.5
        for _, parameter in alone.named_parameters():
            parameter.gradient *= 0.5 / (norm + 1e-6)
        ours.step()

        own.zero_grad()
        hpctrain.forward_backward(
            model, lambda *pair: nn.mean_squared_error(np, *pair), x[number::count], y[number::count]
        )
        assert hpctrain.gradient_norm(model) == pytest.approx(norm, rel=1e-9)
        own.step()
    np.testing.assert_allclose(hpctrain.predict(model, x), alone.forward(x), rtol=1e-9)
    hpctrain.close(model)


def test_a_loop_refuses_norms_on_all_ranks(group):
    model = network(np, "float64", 0, 1)
    with pytest.raises(hpctrain.ModelError, match="the optimizer Lars gives another result"):
        hpctrain.distribute(model, Lars(model.named_parameters(), lr=0.1), group=group, pipeline=2 - group.size % 2)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ("optimizer.name=support.own_optimizers:Lars", "the optimizer Lars gives another result"),
        ("optimizer.name=support.id_models:Table", "must be a subclass of hpctrain.optim.Optimizer"),
        (f"{OWN} optimizer.options.beta=0.5", "unexpected keyword argument 'beta'"),
        (f"{OWN} optimizer.options.lr=0.5", "set optimizer.lr instead"),
        (f"{OWN} optimizer.beta1=0.5", "set optimizer.options.beta1 instead"),
        (f"{OWN} model.engine=torch", "only model.engine numpy and cupy take your own class"),
        ("optimizer.options.beta1=0.5", 'but optimizer.name is "adam"'),
        ("optimizer.name=adan", "did you mean adam"),
    ],
)
def test_refusals_of_a_job(world, folder, settings, message):
    with pytest.raises(hpctrain.InputError, match=message):
        train(world, folder, *MLP, *settings.split())
