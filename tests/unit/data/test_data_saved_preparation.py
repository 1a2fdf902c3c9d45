"""Data are prepared as they were for the weights of a checkpoint, or are refused by name."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pandas
import pytest
from PIL import Image

from hpctrain.data.fingerprint import is_preparation_of
from hpctrain.data.open import open_data
from hpctrain.data.preparation_file import from_state, to_state
from hpctrain.data.saved_preparation import SavedPreparation
from hpctrain.errors import DataError
from hpctrain.job.settings import Data

TABLE = pandas.DataFrame({"a": [1, 8, None, 3], "b": [2, 0, 5, 7], "site": ["B", "C", "", "x=1"], "y": [*"pqrs"]})


def opened(path, before=None, is_resumed=True, **settings):
    saved = before and SavedPreparation(from_state(to_state(before.preparation), ""), before.fingerprint, is_resumed)
    data = Data(source=path.suffix[1:], path=str(path), test_fraction=0, **settings)
    return open_data(data, dtype="float64", rank=0, size=1, gather=lambda value: [value], saved=saved)


def table(path, frame, *arguments, **settings):
    getattr(frame, f"to_{path.suffix[1:]}")(path, index=False)
    return opened(path, *arguments, categories=["site"], missing="impute", **settings)


@pytest.mark.parametrize("is_resumed", [True, False])
@pytest.mark.parametrize(
    ("kind", "frame", "settings"),
    [
        ("csv", TABLE, {}),
        ("csv", TABLE.assign(y=[0.5, 1, 2, 9]), {"normalize_targets": "standard"}),
        ("parquet", TABLE.assign(b=[[1, 2], [3, 4], [5, 6], [7, 9]]), {}),
    ],
)
def test_some_rows_with_other_column_order_stay_the_same_samples(tmp_path, kind, frame, settings, is_resumed):
    before = table(tmp_path / f"a.{kind}", frame, **settings)
    now = table(tmp_path / f"b.{kind}", frame.iloc[2:, ::-1], before, is_resumed, target="y", **settings)
    np.testing.assert_equal(now.train.read(np.arange(2)), before.train.read(np.arange(2, 4)))
    np.testing.assert_equal(now.preparation, before.preparation)
    assert is_preparation_of(before.fingerprint, before.preparation)
    assert not is_preparation_of(now.fingerprint, before.preparation)


@pytest.mark.parametrize(
    ("frame", "message"),
    [
        (TABLE.assign(site=[*"ABCC"]), 'column "site" has the new categories "A"'),
        (TABLE.assign(y=[*"opqr"]), 'new classes "o"'),
        (TABLE.assign(y=0.5), "was a class, and is real numbers"),
        (TABLE.assign(c=1)[["c", *TABLE]], "new input columns c"),
        (TABLE.rename(columns={"b": "c"}), "lacks the input columns b"),
    ],
)
def test_a_resumed_run_refuses_what_its_weights_do_not_know(tmp_path, frame, message):
    with pytest.raises(DataError, match=message):
        table(tmp_path / "b.csv", frame, table(tmp_path / "a.csv", TABLE))


def test_an_input_does_not_become_the_target_by_its_position(tmp_path):
    with pytest.raises(DataError, match='"b" would be the target'):
        table(tmp_path / "b.csv", TABLE.assign(y=1)[["a", "y", "site", "b"]], table(tmp_path / "a.csv", TABLE), False)


def test_another_target_gets_its_own_scaling(tmp_path):
    inputs = TABLE.drop(columns="y")
    before = table(tmp_path / "a.csv", inputs.assign(price=[1, 2, 3, 4]), normalize_targets="standard")
    now = table(tmp_path / "b.csv", inputs.assign(area=[10, 20, 30, 40]), before, False, normalize_targets="standard")
    assert now.preparation["target_shift"] == 25


@pytest.mark.parametrize("setting", ["normalize", "normalize_targets"])
def test_another_normalisation_than_that_of_the_initial_weights_gets_a_note(tmp_path, setting):
    houses = TABLE.assign(y=[1.5, 2, 3, 4])
    before = table(tmp_path / "a.csv", houses, **{setting: "standard"})
    for value in ("standard", "none"):
        report = table(tmp_path / "b.csv", houses, before, False, **{setting: value}).report
        assert [note for note in report if "another data." in note] == [
            f"the initial weights were trained with another data.{setting}, so their predictions are wrong at first"
        ] * (value == "none")


def test_image_folders_keep_their_numbers(tmp_path):
    for name in ("a.images/ant", "a.images/bee", "a.images/cat", "b.images/bee", "b.images/cat"):
        (tmp_path / name).mkdir(parents=True)
        Image.new("L", (2, 2), ord(name[-2])).save(tmp_path / name / "1.png")
    before = opened(tmp_path / "a.images")
    now = opened(tmp_path / "b.images", before)
    np.testing.assert_equal(now.train.read(np.arange(2)), before.train.read(np.arange(1, 3)))


def test_format_1_is_read_and_a_newer_one_refused():
    entry = json.loads(Path(__file__).with_name("preparation_format_1.json").read_text())
    arrays = from_state(entry, "here")
    assert arrays["features"].tolist() == ["a", "b", "site=", "site=B", "site=C", "site=x=1"]
    assert arrays["shift"].tolist() == [4, 3.5, 0.25, 0.25, 0.25, 0.25]
    with pytest.raises(DataError, match="has format 2"):
        from_state({**entry, "format": 2}, "here")
