"""Splits by class, group and time; ignored columns; and the notes on ids and imbalanced classes."""

from __future__ import annotations

import numpy as np
import pytest
from support import threads_world

from hpctrain import load_job
from hpctrain.data.fingerprint import differences
from hpctrain.data.open import open_data
from hpctrain.data.split import split_by_keys
from hpctrain.data.times import time_order
from hpctrain.errors import DataError, InputError
from hpctrain.job.settings import Data
from hpctrain.job.unused import notes_on_unused

ROWS = np.arange(100)
TABLE = {
    "number": ROWS,
    "label": (ROWS % 10 == 0).astype(int),
    "site": np.array([f"s{row % 11}" for row in ROWS]),
    "day": np.datetime64("2023-12-25T00:00:00") + (ROWS * 5 % 13).astype("m8[D]"),
}
SPLITS = {
    "stratified": {"ignore": ["site", "day"]},
    "group": {"split_column": "Site", "ignore": ["day"]},
    "time": {"split_column": "day", "ignore": ["site"]},
}


def write(folder, source="csv", table=TABLE):
    path = folder / f"table.{source.replace('npy', 'npz')}"
    if source == "csv":
        path.write_text("".join(",".join(map(str, row)) + "\n" for row in [table, *zip(*table.values(), strict=True)]))
    elif source == "npy":
        np.savez(path, **table)
    elif source == "hdf5":
        import h5py

        with h5py.File(path, "w") as file:
            file.update({name: array if array.dtype == int else array.astype("S") for name, array in table.items()})
    else:
        import pyarrow.parquet

        pyarrow.parquet.write_table(pyarrow.table(table), path, row_group_size=30)
    return {"source": source, "path": str(path), "normalize": "none"}


def opened(size=1, **settings):
    def on_rank(comm):
        return open_data(Data(**settings), dtype="f8", rank=comm.rank, size=size, gather=comm.gather_objects)

    return threads_world.run(size, on_rank)[0]


@pytest.mark.parametrize(
    "source", ["csv", "npy", *(pytest.param(source, marks=pytest.mark.slow) for source in ("parquet", "hdf5"))]
)
@pytest.mark.parametrize("split", SPLITS)
def test_a_split_keeps_its_promise_on_any_ranks(tmp_path, source, split):
    settings = {**write(tmp_path, source), "split": split, **SPLITS[split]}
    data = opened(**settings)
    train, test = (side.read(np.arange(len(side)))[0].ravel().astype(int) for side in (data.train, data.test))
    assert sorted([*train, *test]) == [*ROWS]
    assert 16 <= len(test) <= 24
    if split == "stratified":
        assert np.bincount(TABLE["label"][test]).tolist() == [18, 2]
    elif split == "group":
        assert not {*TABLE["site"][train]} & {*TABLE["site"][test]}
    else:
        assert TABLE["day"][train].max() < TABLE["day"][test].min()
    for partition in ("auto", "hash"):
        other = opened(3, partition=partition, **settings)
        assert not differences(data.fingerprint, other.fingerprint)
        assert other.class_counts.train.tolist() == np.bincount(TABLE["label"][train]).tolist()


def test_dropped_rows_and_a_folder_and_a_group_that_is_named_as_an_input(tmp_path):
    write(tmp_path, table=TABLE | {"number": np.where(ROWS % 7, ROWS, np.nan)})
    settings = {"source": "csv", "path": str(tmp_path), "normalize": "none", "missing": "drop"}
    data = opened(**settings, split="group", categories=["site"], **SPLITS["group"])
    train, test = (side.read(np.arange(len(side)))[0][:, 1:].any(0) for side in (data.train, data.test))
    assert (train ^ test).tolist() == [True] * 11


def test_the_target_is_the_last_column_that_is_used_and_test_data_may_lack_the_others(tmp_path):
    (tmp_path / "test.csv").write_text("a,b\n1,0\n")
    table = {"a": ROWS, "b": ROWS % 2, "site": TABLE["site"]}
    use = opened(**write(tmp_path, table=table), ignore=["site"], test_path=str(tmp_path / "test.csv")).column_use
    assert (use.inputs, use.target, use.unused) == (("a",), "b", ("site",))


@pytest.mark.parametrize("seed", range(4))
def test_a_huge_group_is_not_held_out(seed):
    assert split_by_keys(np.array([*"a" * 98, *"bc"]), Data(split="group", split_seed=seed)).test.tolist() == [98, 99]


@pytest.mark.parametrize(
    "ascending",
    [
        "-1|9|10.5|1e3",
        "9,5|10|10,25",
        "1700000000000000001|1700000000000000002",
        "31.12.2023|1.1.2024|02.01.2024 08:00",
        "12/31/2023 11:00 AM|12/31/2023 1:30 PM|1/2/2024",
        "2024-01-01T12:00+05:00|2024-01-01T08:00Z|2024-01-01 09:00:00 UTC",
        "2024-1-9|2024-01-10 9:00|2024-01-10 10:00",
        "Dec 31, 2023|Apr 1, 2024",
        "31-Dec-23|01-Apr-24",
        "12.2023|01.2024",
        "2023-12|2024-01",
        "9:30|10:00",
        "20229|202210|202211|20231",
        "20229.0|202211.0|20231.0",
        "112022|122022|12023",
        "31122023|1012024|13012024",
        "202211|202292|20221231|202311",
        "20111220|20120101",
        "999|20229|202211",
    ],
)
def test_times_as_people_write_them(ascending):
    words = ascending.split("|")
    assert time_order(words, Data()).tolist() == [*range(len(words))]


def test_digits_are_numbers_on_request_and_may_lack_a_leading_zero():
    assert time_order(["20231", "202211"], Data(digits_as_dates=False)).tolist() == [0, 1]
    assert time_order(["15062024", "1122024"], Data(time_format="%d%m%Y")).tolist() == [0, 1]


def test_equal_times_in_two_spellings_and_a_given_format():
    assert time_order(["2024-01-01T01:00+01:00", "2024-01-01T00:00Z"], Data()).tolist() == [0, 0]
    assert time_order(["01/02/2024", "02/01/2024"], Data(time_format="%d/%m/%Y")).tolist() == [1, 0]


@pytest.mark.parametrize(
    ("days", "settings", "message"),
    [
        ("01/02/2024|02/01/2024", "", "ambiguous: set data.time_format"),
        ("2022111|202255", "", "ambiguous"),
        ("13/01/2024|01/13/2024", "", "notation that fits all"),
        ("2024-01-01|soon", "", '"soon", which is no time'),
        ("2024-01-01T00:00Z|soon", "", '"soon", which is no time'),
        ("2024-01-01|2024-01-02T00:00Z", "", "with and without a time zone"),
        ("1|", "", 'line 3: "day" .* is missing'),
        ("1|1.0", "", "at least two values"),
        ("1|2", "data.time_format=%d%d", "in the format"),
        ("1|2", "data.split_column=dai", 'nearest is "day"'),
        ("1|2", "data.ignore=[sit]", 'nearest is "site"'),
        ("1|2", "data.target=site", "which is the target"),
        ("1|2", "data.split_column=", "split_column is not set"),
        ("1|2", "data.test_fraction=0", "nothing is held out"),
        ("1|2", "privacy.noise=1", "would shift the split"),
        ("1.5|2", "data.split=stratified data.split_column= data.target=day", "needs a class"),
    ],
)
def test_refusals(tmp_path, days, settings, message):
    path = write(tmp_path, table=TABLE | {"day": days.split("|") * 50})["path"]
    given = f"data.source=csv data.split=time data.split_column=day data.ignore=[site] {settings}".split()
    with pytest.raises(InputError, match=message):
        opened(2, **dict(load_job(None, [f"data.path={path}", *given]).data))


def test_a_split_column_that_does_not_split_is_noted(tmp_path):
    job = load_job(
        None, ["data.source=csv", f"data.path={write(tmp_path, table=TABLE)['path']}", "data.split_column=day"]
    )
    assert "only left out of the inputs" in str(notes_on_unused(job))


def test_notes_on_ids_and_imbalance(tmp_path):
    table = {"n": ROWS, "PatientID": ROWS % 7, "acid": ROWS % 3, "label": TABLE["label"]}
    notes = "\n".join(opened(**write(tmp_path, table=table), split="stratified").report)
    assert 'data.ignore = ["n", "PatientID"]' in notes
    assert '"0" has 90.0% of the training samples' in notes
    assert len(opened(**write(tmp_path, table=table | {"label": ROWS % 2}), ignore=["n", "PatientID"]).report) == 1


@pytest.mark.parametrize("marker", [".zgroup", "zarr.json"])
def test_a_zarr_store_is_named(tmp_path, marker):
    (tmp_path / marker).write_text("{}")
    with pytest.raises(DataError, match="is a Zarr store"):
        opened(source="npy", path=str(tmp_path))
