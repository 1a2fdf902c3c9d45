"""The columns that `predict` writes: their types on all ranks, and their meaning."""

import json
import signal

import h5py
import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
import torch
import xarray
from pyarrow.parquet import read_table, write_table
from support import tiny_pretrained as tiny
from support.result_tasks import Centred, Named, command, points
from torch.utils.data import Subset

import hpctrain
from hpctrain.inference import predictor
from hpctrain.inference.folder import PredictionFolder
from hpctrain.run.start.load import load_continued
from hpctrain.train.run import run_job, run_of

FIELDS = np.random.default_rng(0).normal(size=(12, 2, 3))
IDS = 2**60 + np.arange(12)


def train(world, folder, *settings):
    settings += ("run.curves=false", "training.max_steps=1")
    if not any(setting.startswith(("task.kind", "model.kind")) for setting in settings):
        settings += ("model.kind=mlp", "model.engine=numpy")
    loaded = world.ranks.once(lambda: load_continued(None, [*settings, f"run.dir={folder / 'run'}"]))
    run_job(run_of(loaded.job, world), loaded)
    return folder / "run"


def write_fields(path, lat=slice(None)):
    with h5py.File(path, "w") as file:
        axes = {"time": np.arange(12.0), "lat": np.array([58.0, 56])[lat], "lon": np.arange(3.0)}
        for name, values in axes.items():
            file[name] = values
            file[name].make_scale(name)
        for name, values in {"x": FIELDS[:, lat], "y": FIELDS[:, lat] + 1, "id": IDS, "depth": np.ones(12)}.items():
            file[name] = values
            for axis, scale in zip(file[name].dims, axes, strict=False):
                axis.attach_scale(file[scale])
        file["id"].attrs["_FillValue"] = IDS[1]
        for name, units in {"time": "hours since 2019-03-01", "y": "K", "depth": "m"}.items():
            file[name].attrs["units"] = units


def test_fields_and_kept_variables_keep_their_meaning(world, folder):
    world.ranks.once(lambda: [write_fields(folder / "a.nc"), write_fields(folder / "b.nc", slice(None, None, -1))])
    run = train(world, folder, "data.source=hdf5", f"data.path={folder / 'a.nc'}", 'data.features=["x"]')
    words = run, "--data", folder / "b.nc", "--out", folder / "out", "--keep=time,id,depth", "--batch-size=3"
    command(world, "predict", *words)
    table = read_table(folder / "out")
    np.testing.assert_allclose(table["prediction"].to_pylist(), hpctrain.load_model(run).predict(FIELDS), atol=1e-5)
    turned = xarray.DataArray(FIELDS[:, ::-1].T, {"lat": [56.0, 58]}, ("lon", "lat", "time"))
    np.testing.assert_allclose(table["prediction"].to_pylist(), hpctrain.load_model(run).predict(turned), atol=1e-5)
    metadata = table.field("prediction").metadata
    assert (metadata[b"units"], json.loads(metadata[b"dimensions"])) == (b"K", ["lat", "lon"])
    assert json.loads(metadata[b"coordinates"]) == {"lat": [58, 56], "lon": [0, 1, 2]}
    assert table["time"].to_pylist() == [*pd.date_range("2019-03-01", periods=12, freq="h")]
    assert table["id"].to_pylist()[:3] == [2**60, None, 2**60 + 2]
    assert table.field("depth").metadata == {b"units": b"m"}

    def as_begun_by_an_earlier_release():
        first, *others = sorted(folder.glob("out/part-*"))
        part = read_table(first)
        write_table(part.set_column(2, "time", pa.array(np.arange(float(len(part))))), first)
        for file in [*others, folder / "out/_SUCCESS"]:
            file.unlink()

    world.ranks.gather(None)
    world.ranks.once(as_begun_by_an_earlier_release)
    command(world, "predict", *words)
    assert read_table(folder / "out")["time"].to_pylist() == [*range(12)]


class Findings(Centred):
    def samples(self, inputs, classes):
        samples = super().samples(inputs, classes)
        for number, sample in enumerate(samples):
            sample["meta"] = {"score": torch.tensor(0.5)} if number > 20 else {}
            sample["time"] = np.datetime64("2020-01-01", "ns")
        return samples

    def collate(self, samples):
        return super().collate([{key: sample[key] for key in ("x", "y", "id")} for sample in samples])

    def prediction_columns(self, outputs, batch):
        numbers = [*map(int, batch["id"])]
        columns = {"findings": [["high"] if number >= 18 else [] for number in numbers]}
        return {**columns, "late": numbers} if min(numbers) >= 18 else columns


def test_all_parts_have_one_schema_after_a_restart_on_other_ranks(world, folder, on_ranks, monkeypatch):
    hpctrain.fit(Findings(), f"run.dir={folder / 'run'}", "run.curves=false", "training.max_steps=1")
    world.ranks.once(lambda: np.save(folder / "new.npy", points(23, 5)[0]))
    words = folder / "run", "--data", folder / "new.npy", "--batch-size=2", "--out", folder / "out", "--keep=meta,time"
    write = PredictionFolder.write
    with monkeypatch.context() as patch:
        patch.setattr(PredictionFolder, "write", lambda *given: [write(*given), signal.raise_signal(signal.SIGUSR1)])
        assert command(world, "predict", *words) == 75
    monkeypatch.setattr(predictor, "_MOST_ROWS", 4)
    for fewer in on_ranks(max(world.group.size - 1, 1)):
        assert command(fewer, "predict", *words) == 0
    table = read_table(folder / "out").to_pydict()
    assert table["findings"] == [[]] * 18 + [["high"]] * 5
    assert table["late"] == [None] * 18 + [*range(18, 23)]
    assert table["meta"] == [{"score": None}] * 21 + [{"score": 0.5}] * 2
    assert (pd.read_parquet(folder / "out").time == pd.Timestamp("2020-01-01")).all()


def test_columns_of_parquet_are_kept_with_their_types(world, folder):
    frame = pd.DataFrame({"x": FIELDS[:, 0, 0], "y": FIELDS[:, 0, 1], "site": pd.Categorical([*"aaaaaabbbbbb"])})
    frame["month"] = pd.period_range("2020-01", periods=12, freq="M")
    world.ranks.once(lambda: frame.to_parquet(folder / "a.parquet"))
    run = train(world, folder, "data.source=parquet", f"data.path={folder / 'a.parquet'}", 'data.features=["x"]')
    command(world, "predict", run, "--data", folder / "a.parquet", "--out", folder / "out", "--keep=site,month")
    written = pd.read_parquet(folder / "out")
    assert (written.site.tolist(), written.month.tolist()) == (frame.site.tolist(), frame.month.tolist())


def predict_validation(world, folder, *options):
    command(world, "predict", folder / "run", "--out", folder / "held", "--batch-size=2", *options)
    return pd.read_parquet(folder / "held")


@pytest.mark.parametrize("source", ["csv", "parquet"])
def test_without_data_the_held_out_rows_are_predicted(world, folder, source):
    frame = pd.DataFrame({"x": np.arange(40.0), "site": [*"ab"] * 20, "id": np.arange(40) * 7, "y": [*"pqrs"] * 10})
    frame.loc[1, "x"] = np.nan
    path = folder / f"a.{source}"
    world.ranks.once(lambda: getattr(frame, f"to_{source}")(path, index=False))
    settings = 'data.ignore=["id"]', 'data.categories=["site"]', "data.missing=drop", "data.test_fraction=0.25"
    run = train(world, folder, f"data.source={source}", f"data.path={path}", *settings)
    table = predict_validation(world, folder, "--keep=id")
    held_out = frame.iloc[table.row]
    assert (table.id.tolist(), table.target.tolist()) == (held_out.id.tolist(), held_out.y.tolist())
    assert table.prediction.tolist() == hpctrain.load_model(run).predict(held_out).tolist()
    loss = -np.log([row[f"probability_{row.target}"] for _, row in table.iterrows()]).mean()
    assert loss == pytest.approx(json.loads((run / "summary.json").read_text())["final"]["test_loss"], rel=1e-5)
    with pytest.raises(hpctrain.InputError, match=r"other data \(the validation data"):
        predict_validation(world, folder, "--keep=id", "--data", path)


def test_fields_of_the_test_path_are_predicted_with_their_targets(world, folder):
    world.ranks.once(lambda: [write_fields(folder / "a.nc"), write_fields(folder / "b.nc", slice(None, None, -1))])
    paths = f"data.path={folder / 'a.nc'}", f"data.test_path={folder / 'b.nc'}"
    train(world, folder, "data.source=hdf5", *paths, 'data.features=["x"]', "data.normalize_targets=standard")
    predict_validation(world, folder, "--keep=time")
    table = read_table(folder / "held").to_pydict()
    assert (table["row"], table["target"]) == ([*range(12)], (FIELDS + 1).tolist())
    assert table["time"][1] == pd.Timestamp("2019-03-01 01:00")


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "mesh"), [("autoencoder", ""), ("cnn", "domain=2"), ("cnn", "pipeline=2")])
def test_validation_samples_of_other_models(world, folder, kind, mesh):
    run = train(world, folder, "data.source=digits", f"model.kind={kind}", "data.test_fraction=0.01")
    options = [f"parallel.{mesh}"] if mesh and world.group.size % 2 == 0 else []
    table = predict_validation(world, folder, *options)
    assert ("target" in table, table.row.is_monotonic_increasing) == (kind == "cnn", True)
    if kind == "cnn":
        final = json.loads((run / "summary.json").read_text())["final"]
        assert (table.prediction == table.target).mean() == pytest.approx(final["test_accuracy"])


class HeldOut(Named):
    def datasets(self):
        samples, _ = super().datasets()
        return samples[:40], Subset(samples, [63, 41, 50])


def test_the_validation_samples_of_a_task(world, folder):
    hpctrain.fit(HeldOut(), f"run.dir={folder / 'run'}", "run.curves=false", "training.max_steps=1")
    table = predict_validation(world, folder, "--keep=id")
    assert (table.row.tolist(), table.id.tolist()) == ([63, 41, 50], ["063", "041", "050"])
    assert table.target.tolist() == ["abc"[number] for number in points(64, 0)[1][[63, 41, 50]]]


def tune(world, folder, kind, model, path, *settings):
    world.ranks.once(lambda: tiny.save_model(folder / "model", model))
    settings += (f"task.kind={kind}", f"model.pretrained={folder / 'model'}", f"data.path={path}")
    if kind != "image_classification":
        settings += (f"data.cache_dir={folder / 'cache'}",)
    return train(world, folder, *settings, "data.test_fraction=0.3")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["text_classification", "causal_lm"])
def test_the_held_out_records_of_a_pretrained_model(world, folder, kind):
    text, target = ("prompt", "completion") if kind == "causal_lm" else ("text", "label")
    records = [{text: words, target: f" w{n % 2 + 3}", "id": n, "meta": {}} for n, words in enumerate(tiny.texts(20))]
    path = world.ranks.once(lambda: tiny.write_jsonl(folder / "data.jsonl", records))
    run = tune(world, folder, kind, "gpt2" if kind == "causal_lm" else "bert", path)
    table = predict_validation(world, folder, "--keep=id,meta")
    assert (len(table), table.id.tolist()) == (6, table.row.tolist())
    assert table.target.tolist() == [records[row][target] for row in table.row]
    assert table.prediction.tolist() == hpctrain.load_model(run).predict([records[row][text] for row in table.row])
    if kind == "text_classification":
        loss = -np.log([row[f"probability_{row.target.strip()}"] for _, row in table.iterrows()]).mean()
        assert loss == pytest.approx(json.loads((run / "summary.json").read_text())["final"]["test_loss"], rel=1e-5)


@pytest.mark.slow
def test_the_held_out_images_of_a_pretrained_model(world, folder):
    from PIL import Image

    names = ["a.png", *(f"{name}/{number}.png" for name in ("cat", "dog") for number in range(5))]
    for number, name in enumerate(names if world.group.rank == 0 else ()):
        (folder / "images" / name).parent.mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (20, 30), (20 * number, 0, 99)).save(folder / "images" / name)
    run = tune(world, folder, "image_classification", "vit", folder / "images")
    table = predict_validation(world, folder)
    assert table.file.tolist() == [names[row + 1] for row in table.row]
    loss = -np.log([row[f"probability_{row.target}"] for _, row in table.iterrows()]).mean()
    assert loss == pytest.approx(json.loads((run / "summary.json").read_text())["final"]["test_loss"], rel=1e-5)
