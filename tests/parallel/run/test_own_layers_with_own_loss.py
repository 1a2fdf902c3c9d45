"""`training.loss="module:function"` trains as the built-in loss with the same formula does."""

import json
from dataclasses import replace

import numpy as np
import pytest
from support.id_models import write_sites
from support.jobs_without_file import fit
from support.result_tasks import command
from support.short_run import train

import hpctrain

MLP = "model.kind=mlp model.hidden=[8,8]"
MODELS = {
    "numpy": f"model.engine=numpy {MLP}",
    "torch": MLP,
    "own numpy": "model.engine=numpy model.factory=support.id_models:network",
    "own torch": "model.factory=support.own_losses:torch_network",
}


def loss(name):
    return f"training.loss=support.own_losses:{name}"


def sites(world, folder, **options):
    world.ranks.once(lambda: write_sites(folder / "sites.npz", **options))
    return "data.source=npy", f"data.path={folder / 'sites.npz'}", "data.test_fraction=0.2"


@pytest.mark.parametrize(("model", "has_classes"), [(model, kind) for model in MODELS for kind in (False, True)])
def test_any_mesh_gives_the_built_in_loss(world, folder, model, has_classes):
    job = *sites(world, folder, has_classes=has_classes), *MODELS[model].split()
    alone = replace(world, group=world.group.alone())
    expected = train(alone, folder / f"alone-{world.group.rank}", *job, "data.normalize_targets=none")
    assert ("test_accuracy" in expected) == has_classes
    own = loss("torch_" * ("torch" in model) + ("softmax" if has_classes else "squares"))
    meshes = "parallel.shard=optimizer", f"parallel.pipeline={2 - world.group.size % 2}"
    for mesh in meshes:
        assert train(world, folder / mesh, *job, own, mesh) == pytest.approx(expected, rel=1e-9), mesh


def test_counts_through_a_resume_and_all_results(world, folder):
    from pyarrow.parquet import read_table

    x = np.random.default_rng(0).normal(size=(40, 3))
    counts = np.random.default_rng(1).poisson(np.exp(x[:, 0]))
    world.ranks.once(lambda: np.savez(folder / "counts.npz", x=x, y=counts))
    job = "data.source=npy", f"data.path={folder / 'counts.npz'}", *MODELS["numpy"].split(), "training.dtype=float64"
    job += loss("poisson"), "training.loss_targets=values", "schedule.name=constant", "training.batch_size=8"
    fit(folder, *job, "training.epochs=1", f"parallel.pipeline={2 - world.group.size % 2}")
    resumed = fit(folder, *job, "training.epochs=2", "run.resume=auto", "parallel.pipeline=1")
    whole = fit(folder, *job, "training.epochs=2", f"run.dir={folder / 'whole'}")
    assert resumed.summary["final"] == pytest.approx(whole.summary["final"], rel=1e-9)

    words = folder / "run", "--data", folder / "counts.npz"
    outputs = hpctrain.load_model(folder / "run").predict(x)
    assert command(world, "evaluate", *words, "--out", folder / "scores.json") == 0
    scores = json.loads((folder / "scores.json").read_text())
    assert scores["loss"] == pytest.approx(np.mean(np.exp(outputs) - counts * outputs), rel=1e-9)
    assert command(world, "predict", *words, "--out", folder / "out") == 0
    np.testing.assert_allclose(read_table(folder / "out").to_pydict()["prediction"], outputs, rtol=1e-9)


@pytest.mark.parametrize(
    ("model", "settings", "message"),
    [
        ("numpy", loss("mean"), 'own_losses:mean": the loss function divides its gradient by the number of samples'),
        ("numpy", loss("no_gradient"), "returns a float64, but it must return a pair"),
        ("numpy", loss("torch_squares"), r"must be a function of \(xp, outputs, targets\)"),
        ("numpy", loss("sqares"), 'has no function "sqares"; did you mean "squares"'),
        ("torch", loss("torch_mean"), r"returns the shape \(\), but must return the loss of each sample"),
        ("own torch", loss("torch_detached"), "returns a tensor without a gradient"),
        ("torch", "training.loss=torch.nn:HuberLoss", "is a class, but must be a function"),
        ("torch", "training.loss=cros_entropy", "did you mean cross_entropy"),
        ("torch", "training.loss_targets=values", "training.loss_targets is for your own loss"),
        ("torch", f"{loss('torch_squares')} parallel.domain=2", "your own loss needs whole samples"),
        ("torch", f"{loss('torch_squares')} training.label_smoothing=0.1", "label_smoothing only works with"),
        ("torch", f"{loss('torch_squares')} privacy.noise=1", "your own loss could mix the samples"),
    ],
)
def test_refusals(world, folder, model, settings, message):
    job = *sites(world, folder), *MODELS[model].split(), *settings.split()
    with pytest.raises(hpctrain.InputError, match=message):
        train(replace(world, group=world.group.alone()), folder / str(world.group.rank), *job)
