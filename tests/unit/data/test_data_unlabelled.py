"""Data for a model that reconstructs its inputs, in every format: no column is lost as a target."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import h5py
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image

from hpctrain.data.open import OpenedData, open_data
from hpctrain.data.open_sources import has_test_data, sample_shape
from hpctrain.errors import DataError
from hpctrain.job.record import read_record
from hpctrain.job.settings import Data

VALUES = np.arange(18.0).reshape(6, 3) + 0.5
FORMATS = ["csv", "csv folder", "parquet", "npz", "npy folder", "hdf5"]


def write(kind: str, folder: Path, columns: dict[str, Any]) -> dict[str, str]:
    folder.mkdir(exist_ok=True)
    source, path = kind.split()[0].replace("npz", "npy"), folder / f"table.{kind.split()[0]}"
    if source == "csv":
        rows = [[*columns], *zip(*columns.values(), strict=True)]
        path.write_text("".join(",".join(map(str, row)) + "\n" for row in rows))
    elif kind == "parquet":
        pq.write_table(pa.table(columns), path)
    elif kind == "npz":
        np.savez(path, **columns)
    elif kind == "hdf5":
        with h5py.File(path, "w") as file:
            file.update(columns)
    else:
        for name, values in columns.items():
            np.save(folder / name, values)
    return {"source": source, "path": str(folder if "folder" in kind else path)}


def opened(**settings: Any) -> OpenedData:
    data = Data(**{"normalize": "none", "test_fraction": 0.0, **settings})
    found = open_data(data, dtype="float64", rank=0, size=1, gather=lambda value: [value], predicts="inputs")
    assert sample_shape(data, predicts="inputs") == found.train.sample_shape
    assert has_test_data(data, predicts="inputs") == (found.test is not None)
    return found


def inputs(**settings: Any) -> list[Any]:
    train = opened(**settings).train.to_reconstruct()
    values, targets = train.read(np.arange(len(train)))
    np.testing.assert_array_equal(values.reshape(targets.shape), targets)
    return [*values.tolist()]


@pytest.mark.parametrize("kind", FORMATS)
@pytest.mark.parametrize("names", ["abc", "xyz"])
def test_every_column_is_an_input(tmp_path: Path, kind: str, names: str) -> None:
    table = write(kind, tmp_path, dict(zip(names, VALUES.T, strict=True)))
    assert inputs(**table) == inputs(**table, features=[*names]) == VALUES.tolist()
    assert inputs(**table, target=names[0]) == VALUES[:, 1:].tolist()


@pytest.mark.parametrize("kind", FORMATS)
def test_labels_are_left_out_and_not_checked(tmp_path: Path, kind: str) -> None:
    columns = dict(zip("abc", VALUES.T, strict=True))
    table = write(kind, tmp_path / "train", {**columns, "label": [0.5, np.nan, 1, 1, 0, 0]})
    assert inputs(**table) == VALUES.tolist()
    assert any('"label" is taken for labels' in note for note in opened(**table).report)
    assert opened(**table, labelled=False, missing="impute").train.sample_shape == (4,)
    assert opened(**table, features=["a", "label"], missing="impute").train.sample_shape == (2,)
    assert len(opened(**table, labelled=True, missing="drop").train) == 5
    test = opened(**table, target="label", test_path=write(kind, tmp_path / "test", columns)["path"]).test
    assert test is not None
    assert test.read(np.arange(6))[0].tolist() == VALUES.tolist()


def test_the_last_column_of_a_csv_file(tmp_path: Path) -> None:
    """It holds labels if it has words, if data.shape has no room for it, or if the job says so."""
    columns = dict(zip("abc", VALUES.T, strict=True))
    assert inputs(**write("csv", tmp_path, {**columns, "kind": [*"uvuvuv"]})) == VALUES.tolist()
    table = write("csv", tmp_path, {**columns, "digit": [0, 1] * 3})
    assert inputs(**table, shape=[3]) == inputs(**table, labelled=True) == VALUES.tolist()
    assert opened(**table).summary.endswith("6 training and 0 test samples of 4 values to reconstruct")


def test_images_and_arrays_without_labels(tmp_path: Path) -> None:
    pixels = np.arange(24, dtype=np.uint8).reshape(4, 2, 3)
    for number, image in enumerate(pixels):
        Image.fromarray(image).save(tmp_path / f"{number}.png")
    (tmp_path / "images-idx3").write_bytes(b"\0\0\x08\x03" + np.array(pixels.shape, ">u4").tobytes() + pixels.tobytes())
    np.save(tmp_path / "scans.npy", pixels[:, None])
    np.savez(tmp_path / "keras.npz", x_train=pixels[:, None], y_train=np.ones(4), x_test=pixels[:1, None])
    for source, name in (("images", ""), ("idx", "images-idx3"), ("npy", "scans.npy"), ("npy", "keras.npz")):
        assert inputs(source=source, path=str(tmp_path / name)) == pixels[:, None].tolist()
    assert opened(source="npy", path=str(tmp_path / "keras.npz")).test is not None


def test_a_run_that_was_recorded_with_a_target_keeps_it(tmp_path: Path) -> None:
    table = write("csv", tmp_path, dict(zip("abc", VALUES.T, strict=True)))
    record = {"data": {**table, "header": "auto"}, "model": {"kind": "autoencoder"}, "training": {"loss": "auto"}}
    (tmp_path / "job.json").write_text(json.dumps(record))
    labelled = read_record(tmp_path / "job.json").job().data.labelled
    assert inputs(**table, labelled=labelled) == VALUES[:, :2].tolist()


def test_other_models_need_labels(open_one: Callable[..., Any], tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"data\.labelled is false, but the model needs targets"):
        open_one(**write("csv", tmp_path, {"a": [1, 2], "b": [0, 1]}), labelled=False)


@pytest.mark.parametrize("kind", ["csv", "parquet", "npz", "hdf5"])
@pytest.mark.parametrize(
    ("labels", "note"),
    [
        ([f"{row}.5 kg" for row in range(12)], '12 classes for 12 samples: targets such as "0.5 kg" are words'),
        ([f"{row % 11}km" for row in range(99)], '11 classes for 99 samples: targets such as "0km" are words'),
        ([f"2024-01-{row + 10}" for row in range(12)], '12 classes for 12 samples, such as "2024-01-10": a model'),
        ([*map(str, range(11)), "oops"], '12 classes for 12 samples: all are numbers except "oops"'),
        ([*range(12)], "12 different whole numbers as targets, used as classes"),
        (["5 kg", "10 kg"] * 6, None),
        ([f"plant {row % 12}" for row in range(48)], None),
    ],
)
def test_about_one_class_for_each_sample_is_questioned(
    open_one: Callable[..., Any], tmp_path: Path, kind: str, labels: list[Any], note: str | None
) -> None:
    table = write(kind, tmp_path, {"a": np.arange(len(labels)) / 2, "label": labels})
    notes = [line for line in open_one(**table).report if "classes" in line]
    assert [str(note) in line for line in notes] == ([True] if note else [])
