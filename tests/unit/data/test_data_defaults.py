"""Ordinary files give the right samples by default, or are refused. A stored run reads them as it always has."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import h5py
import numpy as np
import pandas as pd
import pytest

from hpctrain.checkpoint.__main__ import main as checkpoint_command
from hpctrain.collectives.group import Group
from hpctrain.comm.solo import Solo
from hpctrain.data import id_columns
from hpctrain.data.saved_preparation import SavedPreparation
from hpctrain.errors import DataError
from hpctrain.inference.file_data import open_labelled
from hpctrain.inference.file_inputs import open_unlabelled
from hpctrain.job.load import job_of
from hpctrain.job.record import read_record
from hpctrain.job.source import JobSource
from hpctrain.layout.mesh import Mesh
from hpctrain.train.job_data import JobData

MESH = Mesh(dict.fromkeys(("data", "experts", "pipeline", "tensor", "domain"), 1))
ROWS = np.arange(300)
NOISE = np.random.default_rng(0).random((300, 2)).round(4)
PRICES = 300_000 + 60_000 * NOISE[:, 0] + 0.25
SOURCES = {".csv": "csv", ".parquet": "parquet", ".npz": "npy", ".h5": "hdf5"}


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(name, **columns):
    if name.endswith(".npz"):
        np.savez(name, **columns)
    elif name.endswith(".h5"):
        with h5py.File(name, "w") as file:
            file.update(columns)
    else:
        getattr(pd.DataFrame(columns), f"to_{SOURCES[Path(name).suffix]}")(name, index=False)
    return name


def job_on(name, *settings):
    words = [f"data.source={SOURCES[Path(name).suffix]}", f"data.path={name}", *settings]
    return job_of(JobSource(None, words, is_empty=True))


def opened(name, *settings, saved=None):
    return JobData.of(job_on(name, *settings), saved).open_alone()


def as_stored(name):
    """The data of a run of 0.7.0 that has this file and the defaults of that release."""
    tables = {"format": 1, **job_on(name, "data.normalize_targets=none").model_dump()}
    tables["data"] |= {f"legacy_{reader}": False for reader in ("files", "netcdf", "reading", "partition")}
    del tables["data"]["totals"], tables["data"]["unwritten"]
    return JobData.of(read_record(Path("job.json"), json.dumps(tables)).job()).open_alone()


def targets_of(data):
    return data.train.read(np.arange(len(data.train)))[1]


@pytest.mark.parametrize("name", ["a.csv", "a.parquet", "a.npz", "a.h5"])
@pytest.mark.parametrize("factor", [1, 1e-12])
def test_values_are_standardised(name, factor):
    targets = targets_of(opened(write(name, a=NOISE[:, 0], label=factor * PRICES)))
    assert (targets.mean(), targets.std()) == pytest.approx((0, 1), abs=1e-5)
    assert targets_of(as_stored(name)).min() >= factor * 299_999


@pytest.mark.parametrize(
    "setting", ["data.normalize_targets=none", "model.factory=torch.nn:Sigmoid", "training.loss=binary_cross_entropy"]
)
def test_own_models_and_other_losses_keep_their_targets(setting):
    data = opened(write("a.csv", a=NOISE[:, 0], label=NOISE[:, 1]), setting, "data.test_fraction=0")
    np.testing.assert_allclose(targets_of(data)[:, 0], NOISE[:, 1], rtol=1e-6)


@pytest.mark.parametrize("is_resumed", [True, False])
@pytest.mark.parametrize("before", ["none", "auto"])
def test_weights_that_exist_keep_the_scale_of_their_targets(before, is_resumed):
    first = opened(write("a.csv", a=NOISE[:, 0], price=PRICES), f"data.normalize_targets={before}")
    later = opened("a.csv", saved=SavedPreparation(first.preparation, first.fingerprint, is_resumed))
    np.testing.assert_array_equal(targets_of(later), targets_of(first))


@pytest.mark.parametrize(
    ("name", "column", "values"),
    [
        ("a.csv", "price", PRICES.round(-3)),
        ("a.parquet", "label", PRICES.round(-3)),
        ("a.npz", "y", PRICES.round(-3)),
        ("a.csv", "age", 18 + ROWS % 60),
        ("a.csv", "rentals", ROWS % 40),
    ],
)
def test_many_whole_numbers_need_a_loss(name, column, values):
    write(name, a=NOISE[:, 0], **{column: values.astype(int)})
    with pytest.raises(DataError, match=rf'"{column}" has \d+ different whole numbers.*training\.loss=mse'):
        opened(name)
    assert targets_of(opened(name, "training.loss=mse")).std() == pytest.approx(1, abs=1e-5)
    assert opened(name, "training.metrics=[f1]").train.num_classes == len({*values})
    classifier = opened(name, "training.loss=cross_entropy")
    assert classifier.train.num_classes == as_stored(name).train.num_classes == len({*values})
    saved = SavedPreparation(classifier.preparation, classifier.fingerprint, is_resumed=False)
    assert opened(name, saved=saved).train.num_classes == len({*values})


@pytest.mark.parametrize(
    ("name", "column", "values"),
    [
        ("a.csv", "label", ROWS % 100),
        ("a.csv", "class_id", 1 + ROWS % 26),
        ("a.csv", "quality", 3 + ROWS % 7),
        ("a.csv", "plant", [f"plant {row % 30}" for row in ROWS]),
        ("a.npz", "y", ROWS % 100 * 10),
    ],
)
def test_evident_classes_need_no_loss(name, column, values):
    assert opened(write(name, a=NOISE[:, 0], **{column: values})).train.num_classes == len({*values})


@pytest.mark.parametrize("values", [[f"{row % 50} kg" for row in ROWS], [*map(str, ROWS[1:] % 50), "oops"]])
def test_numbers_that_are_read_as_words_are_no_classes(values):
    with pytest.raises(DataError, match=r"If they are classes, set training\.loss=cross_entropy"):
        opened(write("a.csv", a=NOISE[:, 0], weight=values))


@pytest.mark.parametrize("name", ["a.csv", "a.parquet", "a.npz", "a.h5"])
def test_an_id_is_refused_until_it_is_named(name, open_ranks):
    write(name, a=NOISE[:, 0], PassengerId=(ROWS * 7) % 300, label=ROWS // 150)
    with pytest.raises(DataError, match=r'data\.ignore = \["PassengerId"\]'):
        open_ranks(3, source=SOURCES[Path(name).suffix], path=name)
    assert opened(name, "data.ignore=[PassengerId]").train.sample_shape == (1,)
    assert opened(name, "data.features=[a,PassengerId]").train.sample_shape == (2,)
    assert as_stored(name).train.sample_shape == (2,)


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize(
    "column", [{"store_id": ROWS % 250}, {"id": np.minimum(ROWS, 298)}, {"index": 1 + ROWS / 999}, {"year": ROWS}]
)
def test_other_columns_are_inputs(column, size, open_ranks):
    name = write("a.csv", **column, label=ROWS % 2)
    assert open_ranks(size, source="csv", path=name)[0].train.sample_shape == (1,)


def test_a_row_number_as_spreadsheets_name_it_is_an_id():
    with pytest.raises(DataError, match=r'"No\." is an id'):
        opened(write("a.csv", **{"No.": ROWS + 1, "a": NOISE[:, 0], "label": ROWS // 150}))


def test_ids_of_a_large_table_are_sampled_with_their_repeats(monkeypatch, open_ranks):
    monkeypatch.setattr(id_columns, "_MOST_COMPARED", 100)
    open_ranks(3, source="csv", path=write("a.csv", store_id=ROWS % 150, label=ROWS % 2))
    with pytest.raises(DataError, match="is an id"):
        open_ranks(3, source="csv", path=write("a.csv", store_id=ROWS, label=ROWS % 2))


@pytest.mark.parametrize("setting", ["auto", "none"])
def test_a_job_from_an_exported_file_scales_its_targets_as_the_exported_run_did(setting):
    words = ["data.source=csv", f"data.path={write('a.csv', a=NOISE[:, 0], price=PRICES)}", "model.kind=mlp"]
    words += ["model.engine=numpy", "training.max_steps=1", "run.curves=false", f"data.normalize_targets={setting}"]
    subprocess.run([sys.executable, "-m", "hpctrain.train", *words, "run.dir=run"], check=True, capture_output=True)
    assert checkpoint_command(["export", "run", "model.safetensors"]) == 0
    units = opened("a.csv", "training.initial_weights=model.safetensors").train.targets.units
    assert (units is None) == (setting == "none")


def write_sales(*last_lines):
    lines = [f"shop {row},{a},{b}" for row, (a, b) in enumerate(NOISE)]
    Path("a.csv").write_text("\n".join(["shop,a,b", *lines, *last_lines, ""]))
    return "a.csv", "data.ignore=[shop]", "data.test_fraction=0"


SUMS, MEANS = "{:.2f},{:.2f}".format(*NOISE.sum(0)), "{:.2f},{:.2f}".format(*NOISE.mean(0))


@pytest.mark.parametrize(
    "lines", [[f"Total,{SUMS}"], [f",{SUMS}"], [f"Mean,{MEANS}"], [f"Sum:,{SUMS}", f"Average,{MEANS}"], ["Total,9,9"]]
)
def test_totals_are_refused_until_they_are_dropped_or_kept(lines):
    settings = write_sales(*lines)
    with pytest.raises(DataError, match=r"line 302 .* Set data\.totals=drop"):
        opened(*settings)
    assert len(opened(*settings, "data.totals=drop").train) == 300
    assert len(opened(*settings, "data.totals=keep").train) == 300 + len(lines)


@pytest.mark.parametrize("lines", [["Total,0.5,0.1"], ["mean,0.1,0.9", "x,1,1", f"mean,{MEANS}"], ["large,900,900"]])
def test_a_name_or_an_outlier_is_no_total(lines):
    assert len(opened(*write_sales(*lines)).train) == 300 + len(lines)


@pytest.mark.parametrize("lines", [["{0},{1}", "1.5,1.5"], ["1.5,{1}"], [",{1}"]])
def test_sums_without_a_word_may_stand_among_means(lines):
    values = (np.abs(NOISE) + 1).round(2)
    rows = [*(f"{a},{b}" for a, b in values), *(line.format(*values.sum(0).round(2)) for line in lines)]
    Path("a.csv").write_text("\n".join(["a,b", *rows, ""]))
    with pytest.raises(DataError, match=r"line 302 .* Set data\.totals=drop"):
        opened("a.csv")
    assert len(opened("a.csv", "data.totals=drop", "data.test_fraction=0").train) == 300


def test_a_column_that_doubles_is_no_total():
    assert len(opened(write("a.csv", a=2.0 ** np.arange(30), b=NOISE[:30, 1]), "data.test_fraction=0").train) == 30


def test_totals_stay_in_a_stored_run_and_in_predictions_but_not_in_scores():
    trained = opened(write("train.csv", a=NOISE[:, 0], b=NOISE[:, 1])).preparation
    Path("a.csv").write_text(f"{Path('train.csv').read_text()}{SUMS}\n")
    stored = as_stored("a.csv")
    assert len(stored.train) + len(stored.test) == 301
    new_data = job_on("train.csv"), trained, "a.csv", Group(Solo()), MESH
    assert len(open_unlabelled(*new_data)) == 301
    with pytest.raises(DataError, match=r"data\.totals=drop"):
        open_labelled(*new_data)


def test_each_file_of_a_folder_loses_its_totals(open_ranks):
    Path("parts").mkdir()
    for name in ("1.csv", "2.csv"):
        Path(write_sales(f"Total,{SUMS}", ",,")[0]).rename(Path("parts", name))
    data = open_ranks(2, source="csv", path="parts", ignore=["shop"], test_fraction=0, totals="drop")
    assert len(data[0].train) == 600


def test_unwritten_chunks_are_refused_until_they_are_accepted():
    with h5py.File("a.h5", "w") as file:
        file.create_dataset("x", NOISE.shape, "f4", chunks=(100, 2))[:200] = NOISE[:200]
        file["y"] = ROWS % 2
    with pytest.raises(DataError, match=r"rows 200 to 299\. These values are read as 0.*data\.unwritten=accept"):
        opened("a.h5")
    assert len(opened("a.h5", "data.unwritten=accept").train) == len(as_stored("a.h5").train) == 240


@pytest.mark.parametrize("name", ["a.npz", "a.h5"])
@pytest.mark.parametrize("settings", [(), ("data.features=[x]", "data.target=y")])
def test_x_test_beside_x_validates(name, settings):
    write(name, x=NOISE[:230], y=ROWS[:230] % 2, x_test=NOISE[230:], y_test=ROWS[230:] // 299)
    data = opened(name, *settings)
    assert (len(data.train), len(data.test), data.test.read(np.arange(70))[1].sum()) == (230, 70, 1)
    scored = open_labelled(job_on(name, *settings), data.preparation, name, Group(Solo()), MESH)
    assert len(scored.test) == 70
    assert len(opened(name, "data.test_split=fraction").test) == len(as_stored(name).test) == 46


@pytest.mark.parametrize("end", ["", "_train"])
def test_x_val_validates_and_is_no_input(end):
    halves = {end: slice(150), "_val": slice(150, None)}
    arrays = {
        name + end: values[half] for name, values in (("x", NOISE), ("y", ROWS % 2)) for end, half in halves.items()
    }
    data = opened(write("a.npz", **arrays))
    assert (len(data.train), len(data.test), data.train.sample_shape) == (150, 150, (2,))


def test_a_virtual_dataset_does_not_lose_the_scale_of_its_sources():
    with h5py.File("part.h5", "w") as file:
        file.create_dataset("x", data=(100 * NOISE).astype("i2")).attrs["scale_factor"] = 0.01
    layout = h5py.VirtualLayout(NOISE.shape, "i2")
    layout[:] = h5py.VirtualSource("part.h5", "x", NOISE.shape)
    with h5py.File(write("a.h5", y=ROWS % 2), "a") as file:
        file.create_virtual_dataset("x", layout)
    with pytest.raises(DataError, match=r"has a scale_factor .* data\.netcdf=none"):
        opened("a.h5")
    assert len(opened("a.h5", "data.netcdf=none").train) == len(as_stored("a.h5").train) == 240


def test_test_inputs_without_targets_are_named_but_not_used():
    data = opened(write("a.npz", x=NOISE[:230], y=ROWS[:230] % 2, x_test=NOISE[230:]))
    assert len(data.test) == 46
    assert 'a.npz: no test data are taken from "x_test"' in data.report
