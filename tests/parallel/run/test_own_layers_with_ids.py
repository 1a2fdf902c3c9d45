"""A job gives a model that takes ids its integers as they are: in training, after a resume, and in all results."""

import json

import numpy as np
import pytest
from support.id_models import network, write_sites
from support.jobs_without_file import fit
from support.result_tasks import command

import hpctrain
from hpctrain import nn, optim

OWN = "model.engine=numpy", "model.factory=support.id_models:network", "training.dtype=float64"
WHOLE_BATCHES = "training.batch_size=60", "optimizer.name=sgd", "optimizer.lr=0.1", "schedule.name=constant"


def trained_by_hand(x, y, num_steps, own_table):
    model = network(np, "float64", 0, 1, own_table)
    optimizer = optim.Sgd(model.named_parameters(), lr=0.1)
    for _ in range(num_steps):
        optimizer.zero_grad()
        model.backward(nn.mean_squared_error(np, model.forward(x), y)[1] / len(x))
        optimizer.step()
    return model


@pytest.mark.parametrize("own_table", [False, True])
def test_ids_through_a_resume_and_all_results(world, folder, own_table, capsys):
    from pyarrow.parquet import read_table

    x, y = world.ranks.once(lambda: write_sites(folder / "sites.npz"))
    new_x, new_y = world.ranks.once(lambda: write_sites(folder / "new.npz", seed=1, num_samples=7, dtype="uint8"))
    run = folder / "run"
    data = "data.source=npy", f"data.path={folder / 'sites.npz'}", f"data.test_path={folder / 'new.npz'}"
    job = *OWN, *WHOLE_BATCHES, *data, f"model.options.own_table={own_table}", "run.seed=0"
    fit(folder, *job, "training.epochs=2", f"parallel.pipeline={2 - world.group.size % 2}")
    fit(folder, *job, "training.epochs=4", "run.resume=auto", "parallel.pipeline=1", "parallel.shard=optimizer")
    printed = capsys.readouterr()
    if world.group.rank == 0:
        assert printed.out.count("inputs         ids, as they are; int64, shape [3]") == 2
        assert f"validation     x and y in {folder / 'new.npz'}" in printed.out
        assert "canary" not in printed.out + printed.err

    expected = trained_by_hand(x, y, 4, own_table).forward(new_x)
    np.testing.assert_allclose(hpctrain.load_model(run).predict(new_x), expected.ravel(), rtol=1e-9)
    for number, words in enumerate([(), ("--data", folder / "new.npz")]):
        assert command(world, "evaluate", run, *words, "--out", folder / f"{number}.json") == 0
        loss = json.loads((folder / f"{number}.json").read_text())["loss"]
        assert loss == pytest.approx(np.mean((expected - new_y) ** 2), rel=1e-9)
        assert command(world, "predict", run, *words, "--out", folder / str(number)) == 0
        predicted = read_table(folder / str(number)).to_pydict()["prediction"]
        np.testing.assert_allclose(np.ravel(predicted), expected.ravel(), rtol=1e-9)
    with pytest.raises(hpctrain.DataError, match=r"an input is 0\.5, and not a whole number"):
        hpctrain.load_model(run).predict([[0.5, 1, 2]])


def test_the_whole_numbers_of_a_table_are_ids(world, folder):
    rows = [f"{number % 12},{number % 5},{number % 7},{'ab'[number % 2]}" for number in range(40)]
    world.ranks.once(lambda: (folder / "sites.csv").write_text("\n".join(["atom,site,layer,label", *rows])))
    data = "data.source=csv", f"data.path={folder / 'sites.csv'}"
    fit(folder, *OWN, *data, "training.epochs=1")
    trained = hpctrain.load_model(folder / "run")
    outputs = trained.outputs({"layer": [3], "site": [2], "atom": [11]})
    assert outputs.tolist() == trained.module.forward(np.array([[11, 2, 3]])).tolist()


@pytest.mark.parametrize(
    ("value", "setting", "message"),
    [
        (0.25, "data.normalize=none", r"the model takes ids, but an input is 0\.25"),
        (np.nan, "data.missing=impute", "whose mean is no id"),
        (1, "data.scale=2", "data.scale is 2, but the model takes ids"),
        (1, "training.loss=reconstruction", "compares real numbers, but the model takes ids"),
    ],
)
def test_what_would_change_ids_is_refused(world, folder, value, setting, message):
    x = np.ones((20, 3))
    x[4, 1] = value
    world.ranks.once(lambda: np.savez(folder / "sites.npz", x=x, y=np.linspace(0, 1, 20)))
    with pytest.raises(hpctrain.DataError, match=message):
        fit(folder, *OWN, "data.source=npy", f"data.path={folder / 'sites.npz'}", setting)
