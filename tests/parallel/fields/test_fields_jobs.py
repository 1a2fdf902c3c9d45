"""Jobs of task.kind="field_forecast" on any mesh, and their scores and forecasts beside those of xarray."""

import json
import signal

import numpy as np
import pytest
import torch
import xarray as xr
from support.fields import RECOMMENDED, by_lead, rmse, truth_for, weather, with_days
from support.result_tasks import command

import hpctrain
from hpctrain.collectives.group import Group
from hpctrain.comm.solo import Solo
from hpctrain.fields import periods
from hpctrain.fields.forecast_store import ForecastStore
from hpctrain.fields.torch_task import FieldForecast
from hpctrain.run.start.load import load_continued
from hpctrain.train.run import run_job, run_of

TARGET = ["t2m", "sst", "z"]
JOB = (
    *("task.kind=field_forecast", "data.target=[t2m,sst,z]", "data.features=[sun,height]", "data.history=2"),
    *("training.rollout=2", "training.batch_size=5", "training.max_steps=3", "run.curves=false", "run.resume=auto"),
    *("optimizer.name=sgd", "optimizer.lr=0.05", "run.log_every=1"),
)


def slow(*values):
    return [pytest.param(value, marks=pytest.mark.slow) for value in values]


@pytest.fixture
def train(world, folder):
    world.ranks.once(lambda: weather().to_netcdf(folder / "a.nc"))

    def train(*settings, name="run"):
        given = [*JOB, f"data.path={folder}/*.nc", f"run.dir={folder / name}", *settings]
        if not any(setting.startswith("model.") for setting in settings):
            given.append("model.channels=[3,4]")
        loaded = world.ranks.once(lambda: load_continued(None, given, world.group.size, by_mpi=True))
        trainer = run_job(run_of(loaded.job, world), loaded)
        world.group.barrier()
        return trainer

    return train


def losses(run):
    lines = map(json.loads, (run / "metrics.jsonl").read_text().splitlines())
    return [line["loss"] for line in lines if "loss" in line and "learning_rate" in line]


def in_one_process(trainer, job):
    """The losses and the weights of a plain loop over the same batches."""
    task = FieldForecast(job, Group(Solo()), {}, is_resumed=False)
    windows, _ = task.datasets()
    model = task.model()
    optimizer, values = torch.optim.SGD(model.parameters(), 0.05), []
    for ids in trainer:
        batch = task.collate([windows[number] for number in ids])
        optimizer.zero_grad()
        loss = task.loss(model(**task.inputs(batch)), batch).sum() / batch["weights"].sum()
        loss.backward()
        optimizer.step()
        values.append(loss.item())
    return values, model.state_dict()


MESHES = ["parallel.domain=2", *slow("", "parallel.shard=parameters", "parallel.domain=2 parallel.shard=optimizer")]


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("mesh", MESHES)
def test_any_mesh_trains_as_one_process(train, world, folder, mesh):
    train("data.shuffle=false", *mesh.replace("domain=2", f"domain={2 + world.group.size % 2}").split())
    job = hpctrain.load_job(None, [*JOB, f"data.path={folder}/a.nc", "model.channels=[3,4]"])
    expected, weights = in_one_process([range(5), range(5, 10), range(10, 15)], job)
    np.testing.assert_allclose(losses(folder / "run"), expected, rtol=1e-5)
    assert expected[0] > 1  # that of persistence over two leads
    torch.testing.assert_close(hpctrain.load_model(folder / "run").module.state_dict(), weights)


TEMPLATE = (*RECOMMENDED, "data.bounds={sst=[-20,50]}", "model.channels=[3,4]")


@pytest.mark.parametrize("mesh", MESHES)
def test_any_mesh_trains_the_recommended_model_as_one_process(train, world, folder, mesh):
    world.ranks.once(lambda: with_days(weather()).to_netcdf(folder / "a.nc"))
    domain = 2 + world.group.size % 2 if world.group.size > 1 else 1
    train("data.shuffle=false", *TEMPLATE, *mesh.replace("domain=2", f"domain={domain}").split())
    job = hpctrain.load_job(None, [*JOB, f"data.path={folder}/a.nc", *TEMPLATE])
    expected, weights = in_one_process([range(5), range(5, 10), range(10, 15)], job)
    np.testing.assert_allclose(losses(folder / "run"), expected, rtol=1e-5)
    trained = hpctrain.load_model(folder / "run")
    assert trained.task.trained.anomalous == [0, 1]
    torch.testing.assert_close(trained.module.state_dict(), weights)


@pytest.mark.slow
def test_a_longer_roll_out_begins_gently_and_keeps_the_checkpoint_before_it(train, folder):
    def rates(name):
        lines = map(json.loads, (folder / name / "metrics.jsonl").read_text().splitlines())
        return [line["learning_rate"] for line in lines if "learning_rate" in line]

    for name, ends in {"run": (3, 5, 6), "whole": (3, 6)}.items():
        for end in ends:
            train(f"training.max_steps={end}", f"training.rollout={2 + 2 * (end > 3)}", "checkpoint.keep=1", name=name)
    assert rates("run") == pytest.approx([0.05] * 3 + [0.025 * step / 200 for step in (1, 2, 3)])
    assert losses(folder / "run") == losses(folder / "whole")
    assert sorted(path.name[-1] for path in (folder / "run/checkpoints").glob("step-*")) == ["3", "6"]


def test_all_scores_of_anomalies_agree_with_xarray(train, world, folder, capsys):
    training, data = with_days(weather()), with_days(weather(14, seed=5, start="2005-01-01"))
    training["t2m"][2, 3, 3] = np.nan
    world.ranks.once(lambda: (training.to_netcdf(folder / "a.nc"), data.to_netcdf(folder / "new.nc4")))
    train(*TEMPLATE, "optimizer.name=adam", "optimizer.lr=0.01")
    words = [folder / "run", "--data", folder / "new.nc4", "--lead-steps", 3, "--starts"]
    assert command(world, "evaluate", *words, "2005-01-01T12/2005-01-03T00", "--out", folder / "scores.json") == 0
    assert command(world, "predict", *words, "2005-01-01T12/2005-01-03T00", "--out", folder / "f.nc") == 0
    assert command(world, "predict", *words, "latest", "--out", folder / "latest.nc") == 0
    forecast, scores = xr.load_dataset(folder / "f.nc"), json.loads((folder / "scores.json").read_text())
    np.testing.assert_array_equal(forecast.time, data.time[2:9])
    np.testing.assert_array_equal(xr.load_dataset(folder / "latest.nc").time, data.time[[-4]])  # it needs the sun
    assert (forecast.sst.min(), forecast.sst.max()) == (-20, 50)

    period = training[TARGET].isel(time=slice(24)).astype(np.float64)
    by_hour = period.groupby("time.hour").mean()
    anomalies = (period.groupby("time.hour") - by_hour).drop_vars("hour")
    before = anomalies.shift(time=1).where(anomalies.notnull())
    damping = ((before * anomalies).sum("time") / (before**2).sum("time")).clip(-1, 1)
    truth, start = truth_for(forecast, data[TARGET]), data[TARGET].sel(time=forecast.time)
    usual = by_hour.sel(hour=(forecast.time + forecast.prediction_timedelta).dt.hour).drop_vars("hour")
    first = start - by_hour.sel(hour=forecast.time.dt.hour).drop_vars("hour")
    damped = usual + first * damping ** (forecast.prediction_timedelta / np.timedelta64(6, "h"))
    errors = {"rmse": forecast, "persistence_rmse": start, "mean_rmse": period.mean("time")}
    errors |= {"climatology_rmse": usual, "damped_persistence_rmse": damped}
    for name, found, level in [
        ("t2m", scores, {}),
        ("sst", scores, {}),
        ("z level=850", scores["levels"], {"level": 850}),
    ]:
        variable = name.split()[0]
        ours, true = ((values - usual)[variable].sel(level) for values in (forecast, truth))
        expected = {key: rmse((predicted - truth)[variable].sel(level)) for key, predicted in errors.items()}
        expected["anomaly_correlation"] = by_lead(ours * true) / rmse(ours) / rmse(true)
        for key, values in expected.items():
            np.testing.assert_allclose(found[key][name], values, rtol=1e-4, err_msg=key)
        np.testing.assert_allclose(found["bias"][name], by_lead(ours - true), atol=1e-4 * rmse(true).max())
    assert scores["true_forcings"] == ["sun"]
    assert world.group.rank or "the model got the true future of sun" in capsys.readouterr().out


def test_a_resume_is_exact_and_may_have_a_longer_roll_out(train, world, folder, monkeypatch):
    monkeypatch.setattr("hpctrain.data.survey_record.FEWEST_BYTES", 0)
    train("training.max_steps=4", name="whole")
    train()
    with monkeypatch.context() as patch:
        patch.setattr(periods, "survey_series", None)  # the record has its findings
        train("training.max_steps=4")
        assert losses(folder / "run") == losses(folder / "whole")
        train("training.max_steps=5", "training.rollout=4")
    assert losses(folder / "run")[4] > 1.5 * losses(folder / "run")[3]
    with pytest.raises(hpctrain.SettingsError, match=r"trained with data\.history=2, and cannot take 3"):
        train("training.max_steps=6", "data.history=3")
    with pytest.raises(hpctrain.SettingsError, match=r"trained with data\.anomalies=False"):
        train("training.max_steps=6", "data.anomalies=true")

    def edit():
        data = weather()
        data["z"][7, 1, 3, 3] += 1
        data.to_netcdf(folder / "edited")
        (folder / "edited").rename(folder / "a.nc")

    world.ranks.once(edit)
    with pytest.raises(hpctrain.DataError, match="values or times of the fields differ"):
        train("training.max_steps=6")


def test_a_resume_is_exact_in_the_order_by_chunks(train, folder):
    order = "data.order=chunks", "data.shuffle_bytes=16000"
    train(*order, "training.max_steps=4", name="whole")
    train(*order)
    with pytest.raises(hpctrain.DataError, match="gives another order"):
        train("training.max_steps=4", "data.shuffle_bytes=3000")
    train("training.max_steps=4")
    assert losses(folder / "run") == losses(folder / "whole")


@pytest.mark.parametrize(
    ("out", "mesh"),
    [
        ("f.zarr", "parallel.domain=2"),
        ("f.nc", ""),
        pytest.param("f.zarr", "parallel.shard=parameters", marks=pytest.mark.slow),
    ],
)
def test_scores_and_forecasts_agree_with_xarray(train, world, folder, out, mesh, capsys):
    train("optimizer.name=adam", "optimizer.lr=0.01")
    data = weather(12, seed=5, start="2005-01-01")
    data["t2m"][6, 3, 3] = np.nan

    def leave_only_new_data():
        data.isel(lat=slice(None, None, -1)).to_netcdf(folder / "new.nc4")
        (folder / "a.nc").unlink()

    world.ranks.once(leave_only_new_data)
    words = [folder / "run", "--data", folder / "new.nc4", "--lead-steps", 3, "--batch-size", 2]
    words += mesh.split() if world.group.size % 2 == 0 else []
    assert command(world, "evaluate", *words, "--out", folder / "scores.json") == 0
    assert command(world, "predict", *words, "--out", folder / out) == 0
    forecast, scores = xr.load_dataset(folder / out), json.loads((folder / "scores.json").read_text())

    # The last start needs the forcing of the last time.
    np.testing.assert_array_equal(forecast.time, data.time[1:10])
    np.testing.assert_array_equal(forecast.prediction_timedelta, np.timedelta64(6, "h") * np.arange(1, 4))
    assert forecast.z.dims == ("time", "prediction_timedelta", "level", "lat", "lon")
    assert forecast.t2m.attrs == data.t2m.attrs
    xr.testing.assert_identical(forecast.lat, data.lat)
    start = data[TARGET].sel(time=forecast.time)
    assert not any((forecast[name].isnull() != start[name].isnull()).any() for name in TARGET)

    forecast = forecast.isel(time=slice(8))
    truth = truth_for(forecast, data[TARGET]).where(forecast.notnull())
    mean = weather()[TARGET].isel(time=slice(24)).mean("time")
    assert scores["samples"] == 8
    for key, predicted in {"rmse": forecast, "persistence_rmse": start, "mean_rmse": mean}.items():
        for name in TARGET:
            np.testing.assert_allclose(scores[key][name], rmse((truth - predicted)[name]), rtol=1e-4)
    np.testing.assert_allclose(scores["levels"]["rmse"]["z level=850"], rmse((truth - forecast).z[:, :, 1]), rtol=1e-4)
    assert scores["rmse"] != scores["persistence_rmse"]
    assert (folder / "scores.png").exists()
    assert (folder / "scores-maps.png").exists()


@pytest.mark.slow
def test_it_names_the_best_baseline_that_the_model_does_not_beat(train, world, folder, capsys):
    train("optimizer.lr=1e-30", "training.max_steps=1")
    capsys.readouterr()
    command(world, "evaluate", folder / "run", "--lead-steps", 4, "--out", folder / "scores.json")
    if world.group.rank == 0:
        scores = json.loads((folder / "scores.json").read_text())
        names = {"persistence": "persistence", "mean": "training mean", "climatology": "climatology"}
        names["damped_persistence"] = "damped persistence"
        best = [names[min(names, key=lambda key: scores[f"{key}_rmse"]["sst"][lead])] for lead in range(4)]
        assert scores["best_baseline"]["sst"] == best
        assert best[-1] != "persistence"
        assert f"note: the model does not beat {best[-1]} for sst at" in capsys.readouterr().out


def test_a_stopped_prediction_goes_on_and_other_files_are_kept(train, world, folder, monkeypatch):
    def write_members():
        members = [weather(9, seed) for seed in (1, 2)]
        xr.concat(members, "member", data_vars=TARGET).assign_coords(member=[4, 9]).to_zarr(
            folder / "m.zarr", zarr_format=2
        )
        (folder / "taken.nc").write_text("mine")

    def predict(out, *words):
        return command(world, "predict", folder / "run", "--data", folder / "m.zarr", "--out", folder / out, *words)

    train()
    world.ranks.once(write_members)
    write, written = ForecastStore.write, []

    def write_and_stop(store, layout, number, forecast):
        write(store, layout, number, forecast)
        written.append(number)
        if number == 0:
            signal.raise_signal(signal.SIGTERM)

    monkeypatch.setattr(ForecastStore, "write", write_and_stop)
    assert predict("f.nc", "--batch-size=1") == 75
    assert not (folder / "f.nc").exists()
    with pytest.raises(hpctrain.InputError, match="holds the first part of other forecasts: 2 leads"):
        predict("f.nc", "--lead-steps=1")
    assert predict("f.nc") == predict("f.nc") == 0
    assert sorted(np.concatenate(world.ranks.gather(written))) == [*range(14)]
    monkeypatch.setattr(ForecastStore, "write", write)
    predict("whole.zarr")
    forecast = xr.load_dataset(folder / "f.nc")
    assert (forecast.t2m.dims[:2], forecast.member.values.tolist()) == (("member", "time"), [4, 9])
    xr.testing.assert_allclose(forecast, xr.load_dataset(folder / "whole.zarr"))
    assert not [*folder.glob(".*.partial")]

    for out, words in {"taken.nc": (), "m.zarr": (), "f.nc": ["--lead-steps=1"]}.items():
        with pytest.raises(hpctrain.InputError, match="already exists"):
            predict(out, *words)
    assert (folder / "taken.nc").read_text() == "mine"
    with pytest.raises(hpctrain.InputError, match=r"ends with \.zarr or \.nc"):
        predict("folder")


def test_a_held_out_member_is_forecast_alone_and_counts_as_unseen(train, world, folder, capsys):
    members = xr.concat([weather(9, seed) for seed in (1, 2, 3)], "member", data_vars=TARGET)
    world.ranks.once(lambda: members.assign_coords(member=[4, 6, 9]).to_netcdf(folder / "a.nc"))
    train("data.test_select={member=6}")
    with pytest.raises(hpctrain.SettingsError, match=r"trained with data\.test_select=\{'member': 6\}"):
        train("data.test_select={member=9}", "training.max_steps=4")
    assert command(world, "predict", folder / "run", "--out", folder / "f.zarr") == 0
    forecast = xr.load_dataset(folder / "f.zarr")
    assert (forecast.member.values.tolist(), forecast.t2m.isnull().any()) == ([6], False)
    assert command(world, "evaluate", folder / "run", "--data", folder / "a.nc") == 0
    assert world.group.rank or "note: 12 of the starts lie in the period of training" in capsys.readouterr().out


def convolution(in_channels, out_channels):
    return torch.nn.Conv2d(in_channels, out_channels, 3, padding=1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "model",
    [
        f"model.factory={__name__}:convolution",
        *slow("model.factory=neuralop.models:FNO model.options.n_modes=[4,4] model.options.hidden_channels=4"),
    ],
)
def test_the_model_of_a_factory(train, world, folder, model):
    settings = *model.split(), "optimizer.name=adam", "optimizer.lr=0.02"
    train(*settings)
    train(*settings, "training.max_steps=30")
    command(world, "evaluate", folder / "run", "--out", folder / "scores.json")
    scores = json.loads((folder / "scores.json").read_text())
    assert np.less(scores["rmse"]["t2m"], scores["persistence_rmse"]["t2m"]).all()
    assert hpctrain.load_model(folder / "run").step == 30


@pytest.mark.slow
def test_initial_weights_keep_their_scaling(train, world, folder):
    first = train().engine.task.trained
    world.ranks.once(lambda: (weather() * 1).assign(t2m=weather().t2m + 9).to_netcdf(folder / "warm.nc4"))
    settings = f"training.initial_weights={folder / 'run'}", f"data.path={folder}/warm.nc4"
    second = train(*settings, name="second").engine.task.trained
    np.testing.assert_array_equal(second.scaling.mean["target"], first.scaling.mean["target"])
    np.testing.assert_allclose(second.mean_field[0], first.mean_field[0] + 9, rtol=1e-6)
    with pytest.raises(hpctrain.SettingsError, match=r"were trained for t2m .K., sst"):
        train(*settings, "data.target=[sst,t2m,z]", name="third")


class OwnRollOut(hpctrain.Task):
    def __init__(self, path, is_pair):
        self.path, self.is_pair = path, is_pair

    def datasets(self):
        return hpctrain.FieldWindows.split(self.path, ["t2m", "sst"], leads=2)

    def model(self):
        return convolution(2, 2)

    def step(self, model, batch):
        first = model(batch["states"][:, -1])
        errors = (torch.stack([first, model(first)], 1) - batch["future"]).square() * batch["weights"]
        loss, by_lead = errors.sum((1, 2, 3, 4)), errors.sum((2, 3, 4))
        return (loss, {"errors": by_lead}) if self.is_pair else {"loss": loss, "errors": by_lead.detach()}

    def metrics(self, outputs, batch):
        errors = (outputs[1] if self.is_pair else outputs)["errors"]
        return {"lead_1": errors[:, 0], "lead_2": errors[:, 1]}


@pytest.mark.parametrize("is_pair", [False, True])
def test_a_users_step_returns_results_beside_its_loss(train, world, folder, is_pair):
    options = f"task.options.path={folder / 'a.nc'}", f"task.options.is_pair={is_pair}"
    given = [f"task.factory={__name__}:OwnRollOut", *options, "training.epochs=1", "run.curves=false"]
    loaded = world.ranks.once(lambda: load_continued(None, [*given, f"run.dir={folder / 'own'}"]))
    run_job(run_of(loaded.job, world), loaded)
    world.group.barrier()
    final = json.loads((folder / "own" / "summary.json").read_text())["final"]
    assert final["test_lead_1"] + final["test_lead_2"] == pytest.approx(final["test_loss"])
