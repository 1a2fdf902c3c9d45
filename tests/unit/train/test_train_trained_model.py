"""A trained model gets what it has learned from, whatever library has read the samples that it is given."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hpctrain.data.dataset import Preparation
from hpctrain.data.open import open_data
from hpctrain.data.preparation_file import from_arrays
from hpctrain.data.targets import Targets
from hpctrain.data.transform import Transform
from hpctrain.errors import InputError
from hpctrain.job.settings import Data
from hpctrain.train.trained_model import TrainedModel

pandas = pytest.importorskip("pandas")
TABLE = "size,zip,flag,floor,code,label\n1,01234,true,1,7a,x\n2,02139,false,,8,y\n3,01234,true,2,7a,x\n4,02139,,1,8,y\n"


def trained(path: Path, source: str, **settings: Any) -> tuple[TrainedModel, np.ndarray]:
    """One that gives back what it is shown; and what it was shown in training."""
    data = Data(source=source, path=str(path), test_fraction=0, **settings)
    opened = open_data(data, dtype="float64", rank=0, size=1, gather=lambda value: [value], for_images=True)
    record = opened.preparation
    features, *shapes = (tuple(record[name].tolist()) for name in ("features", "sample_shape", "target_shape"))
    model = TrainedModel(
        None, 0, features, from_arrays(record), np.asarray, False, *shapes, bool(record["channels_last"]), None
    )
    return model, opened.train.read(np.arange(len(opened.train)))[0]


@pytest.fixture
def table(tmp_path: Path) -> Path:
    """With words that look like numbers."""
    (tmp_path / "a.csv").write_text(TABLE)
    return tmp_path / "a.csv"


@pytest.mark.parametrize("kind", [None, str])
def test_categories_are_those_of_the_file(table: Path, kind: type | None) -> None:
    model, shown = trained(table, "csv", categories=["zip", "flag", "floor", "code"])
    assert "zip=01234" in model.features
    np.testing.assert_array_equal(model.outputs(pandas.read_csv(table, dtype=kind)), shown)
    np.testing.assert_array_equal(model.outputs(pandas.read_csv(table, dtype=kind).to_dict("records")), shown)
    with pytest.raises(InputError, match="samples without names of columns"):
        model.outputs([[1, "01234", "true", 1, "7a"]])


class Polars:
    """What a data frame of polars has: no keys(), and an array in the order of its own columns."""

    def __init__(self, frame: Any) -> None:
        self._frame, self.columns = frame, [*frame.columns]

    def __getitem__(self, name: str) -> Any:
        return self._frame[name]

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        return np.asarray(self._frame, dtype)


@pytest.mark.parametrize("kind", ["pandas", "polars", "arrow", "records", "dict", "numbered"])
def test_columns_are_found_by_name_in_any_table(tmp_path: Path, kind: str) -> None:
    frame = pandas.DataFrame({"0": [1.0, 2.0, 3.0], "1": [4.0, 5.0, 6.0], "2": [0, 1, 0]})
    frame.to_csv(tmp_path / "a.csv", index=False, header=False)
    model, shown = trained(tmp_path / "a.csv", "csv", header=False, normalize="none")
    others = frame[["1", "0"]]
    tables = {
        "pandas": lambda: others,
        "polars": lambda: Polars(others),
        "arrow": lambda: pytest.importorskip("pyarrow").Table.from_pandas(others),
        "records": lambda: others.to_records(index=False),
        "dict": lambda: others.to_dict("list"),
        "numbered": lambda: others.rename(columns=int),  # as pandas.read_csv(header=None) has them
    }
    np.testing.assert_array_equal(model.outputs(tables[kind]()), shown)


def test_what_was_not_learned_is_refused(table: Path) -> None:
    model, _ = trained(table, "csv", categories=["zip", "flag", "floor", "code"])
    samples = pandas.read_csv(table)
    for column, value, message in (
        ("zip", 99, r"column \"zip\": '99' did not occur in the training data \('01234', '02139'\)"),
        ("zip", None, 'column "zip": a missing value did not occur'),
        ("size", np.nan, "4 of 4 samples have missing or infinite values"),
        ("size", "big", 'column "size": a number was expected: .*big'),
    ):
        with pytest.raises(InputError, match=message):
            model.outputs(samples.assign(**{column: value}))
    table.write_text("version,label\n1.1,x\n1.10,y\n1.1,x\n")
    model, _ = trained(table, "csv", categories=["version"])
    with pytest.raises(InputError, match=r"1.1 may be '1.1' or '1.10': read it as text; with pandas by dtype="):
        model.outputs(pandas.read_csv(table))


def test_images_are_given_as_they_are_stored(tmp_path: Path) -> None:
    images = np.random.default_rng(0).random((9, 6, 5, 3))
    np.savez(tmp_path / "a.npz", x=images, y=np.arange(9))
    model, shown = trained(tmp_path / "a.npz", "npy")
    assert shown.shape == (9, 3, 6, 5)
    np.testing.assert_allclose(model.outputs(images), shown)
    with pytest.raises(InputError, match=r"have shape \(9, 3, 6, 5\), but the model needs \(n, 6, 5, 3\)"):
        model.outputs(np.moveaxis(images, -1, 1))


def test_images_are_given_as_paths_or_from_pillow(tmp_path: Path) -> None:
    pillow = pytest.importorskip("PIL.Image")
    paths = [tmp_path / name / "0.png" for name in "abc"]
    for path, pixels in zip(paths, np.random.default_rng(0).integers(0, 255, (3, 6, 5, 3), np.uint8), strict=True):
        path.parent.mkdir()
        pillow.fromarray(pixels).save(path)
    model, shown = trained(tmp_path, "images")
    with pillow.open(paths[2]) as image:
        np.testing.assert_array_equal(model.outputs([paths[0], str(paths[1]), image]), shown)
        np.testing.assert_array_equal(model.outputs(image), shown[2:])
        with pytest.raises(InputError, match="each training image is 5 x 6 pixels"):
            model.outputs([image.resize((6, 5))])


def test_texts_are_given_as_strings(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("some text")
    model, _ = trained(tmp_path / "a.txt", "text", context=4)
    model = replace(model, _compute=lambda tokens: np.eye(256)[tokens + 1], _reads_text=True)
    assert model.predict(["abcd", "é"]).tolist() == [[*b"bcde"], [0xC4, 0xAA, -1, -1]]
    with pytest.raises(InputError, match="5 bytes, but the model reads 4"):
        model.predict("abcde")


def test_numbers_in_another_order_are_refused() -> None:
    """Channels behind the pixels, say, as most programs read images; not dims that are joined, or of length 1."""
    prepare = Preparation(Transform((3, 40), np.dtype(np.float32)), Targets(None, 1, np.dtype(np.float32)))
    shapes = (3, 5, 8), (), False
    model = TrainedModel(None, 1, (), prepare, lambda inputs: inputs.reshape(len(inputs), -1), False, *shapes, None)
    samples = np.arange(240.0).reshape(2, 3, 5, 8)
    for shape in ((2, 3, 5, 8), (2, 120), (2, 3, 40), (2, 1, 3, 5, 8, 1)):
        np.testing.assert_array_equal(model.outputs(samples.reshape(shape)), samples.reshape(2, 120))
    for shape in ((2, 5, 8, 3), (2, 8, 5, 3), (2, 8, 15), (3, 80)):
        with pytest.raises(InputError, match=r"the model needs \(n, 3, 5, 8\)"):
            model.outputs(samples.reshape(shape))


def test_a_column_of_lists_is_given_as_in_the_file(tmp_path: Path) -> None:
    parquet = pytest.importorskip("pyarrow.parquet")
    frame = pandas.DataFrame({"age": [1, 2, 4], "grid": np.arange(12.0).reshape(3, 2, 2).tolist(), "y": [0, 1, 0]})
    frame.to_parquet(tmp_path / "a.parquet")
    model, shown = trained(tmp_path / "a.parquet", "parquet")
    for samples in (frame, pandas.read_parquet(tmp_path / "a.parquet"), parquet.read_table(tmp_path / "a.parquet")):
        np.testing.assert_array_equal(model.outputs(samples), shown)
    with pytest.raises(InputError, match='column "grid" has a list of 3 values, but the model needs 4'):
        model.outputs({"age": [1], "grid": [[1, 2, 3]]})
