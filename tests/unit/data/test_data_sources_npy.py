"""NumPy's files: pairs, folders, archives; mapped where they can be."""

from __future__ import annotations

import io
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hpctrain.base.system_calls import FileMapping
from hpctrain.data.sources.npy import open_source
from hpctrain.data.sources.source import SourceOptions
from hpctrain.errors import DataError

Open = Callable[..., Any]
X = np.random.default_rng(0).normal(size=(12, 3, 2)).astype(np.float32)
Y = np.arange(12) % 3
ROWS = np.array([7, 0, 7, 11])


def check(source: Any) -> None:
    assert len(source) == 12
    inputs, targets = source.read(ROWS)
    np.testing.assert_array_equal(inputs, X[ROWS])
    np.testing.assert_array_equal(targets, Y[ROWS])
    assert source.read(ROWS[:0])[0].shape == (0, 3, 2)


@pytest.fixture(autouse=True)
def _small_files_are_mapped_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hpctrain.data.sources.files._SMALL_BYTES", 0)


def is_mapped(array: Any) -> bool:
    while isinstance(array, np.ndarray):
        array = array.base
    return isinstance(array, FileMapping)


@pytest.mark.parametrize(
    ("x", "y"),
    [("x", "y"), ("X_train", "y_train"), ("images", "labels"), ("features", "target"), ("t_inputs", "t_targets")],
)
def test_a_pair_is_found_by_its_names(tmp_path: Path, x: str, y: str) -> None:
    np.save(tmp_path / f"{x}.npy", X)
    np.save(tmp_path / f"{y}.npy", Y)
    source = open_source(SourceOptions(str(tmp_path / f"{x}.npy")))
    check(source)
    assert is_mapped(source._features[x])


def test_a_pair_by_name_and_a_folder(tmp_path: Path) -> None:
    np.save(tmp_path / "measured.npy", X)
    np.save(tmp_path / "kind.npy", Y)
    check(open_source(SourceOptions(str(tmp_path / "measured.npy"), target="kind")))
    check(open_source(SourceOptions(str(tmp_path), target="kind")))
    with pytest.raises(DataError, match=r"no targets found for .*measured.npy \(tried label.npy, y.npy"):
        open_source(SourceOptions(str(tmp_path / "measured.npy")))
    with pytest.raises(DataError, match='"kinds"; the nearest is "kind"'):
        open_source(SourceOptions(str(tmp_path / "measured.npy"), target="kinds"))


@pytest.mark.parametrize("save", [np.savez, np.savez_compressed])
def test_an_archive_is_mapped_unless_compressed(tmp_path: Path, save: Callable[..., None]) -> None:
    save(tmp_path / "a.npz", x=X, y=Y)
    source = open_source(SourceOptions(str(tmp_path / "a.npz")))
    check(source)
    assert is_mapped(source._features["x"]) == (save is np.savez)
    assert len(source.notes) == (save is np.savez_compressed)
    assert all("a.npz: x, y compressed, so every rank reads it completely" in note for note in source.notes)


def test_fortran_order_and_arrays_without_samples(tmp_path: Path, open_one: Open) -> None:
    np.savez(tmp_path / "f.npz", x=np.asfortranarray(X), y=Y)
    check(open_source(SourceOptions(str(tmp_path / "f.npz"))))
    np.savez(tmp_path / "none.npz", x=X[:0], y=Y[:0])
    with pytest.raises(DataError, match=r"none.npz contains no samples"):
        open_one(source="npy", path=str(tmp_path / "none.npz"))


def test_several_arrays_are_joined(tmp_path: Path) -> None:
    age = np.arange(12)
    np.savez(tmp_path / "a.npz", x=X, age=age, label=Y)
    source = open_source(SourceOptions(str(tmp_path / "a.npz"), features=("age", "x")))
    np.testing.assert_array_equal(source.read(ROWS)[0], np.column_stack([age, X.reshape(12, 6)])[ROWS])
    assert source.read(ROWS[:0])[0].shape == (0, 7)
    assert (source.position_name(0), source.position_name(6)) == ('array "age"', 'array "x"')


def test_training_and_test_arrays_side_by_side(tmp_path: Path, open_one: Open, everything: Open) -> None:
    path = str(tmp_path / "mnist.npz")
    np.savez(path, x_train=X, y_train=Y, x_test=X[:5] + 1, y_test=Y[:5])
    for names in ({}, {"features": ["x"], "target": "y"}, {"features": ["x_train"], "target": "y_train"}):
        for test_path in ("", path):
            opened = open_one("float32", source="npy", path=path, test_path=test_path, normalize="none", **names)
            np.testing.assert_array_equal(everything([opened])[1], X)
            np.testing.assert_array_equal(everything([opened], "test")[1], X[:5] + 1)
    np.savez(path, x_train=X, y_train=Y, x_test=X[:5] + 1)  # nobody knows their targets
    opened = open_one("float32", source="npy", path=path, test_fraction=0.25)
    assert (len(opened.train), len(opened.test)) == (9, 3)


def test_words_that_spell_no_number_are_labels_among_words(tmp_path: Path, open_ranks: Open) -> None:
    words = np.array(["inf", "sup", "nan", "inf"] * 3)
    np.savez(tmp_path / "a.npz", x=X, y=words)
    opened = open_ranks(3, source="npy", path=str(tmp_path / "a.npz"), partition="range", test_fraction=0.0)
    assert {its.train.class_names for its in opened} == {("inf", "nan", "sup")}
    assert sum(len(its.train.held) for its in opened) == 12
    assert 'a class is called "nan": if this marks missing labels, leave them empty' in opened[0].report[-1]
    for others in ("1", "1.5"):  # among numbers
        np.savez(tmp_path / "a.npz", x=X, y=np.where(words == "sup", others, words))
        with pytest.raises(DataError, match="3 missing and 6 infinite values in 9 of 12 samples"):
            open_ranks(3, source="npy", path=str(tmp_path / "a.npz"), partition="range")


def test_words_and_columns_as_targets(tmp_path: Path, open_one: Open) -> None:
    np.savez(tmp_path / "a.npz", x=X, y=np.array(["cat", "dog", "cow"], dtype="S3")[Y][:, None])
    train = open_one(source="npy", path=str(tmp_path / "a.npz")).train
    assert train.class_names == ("cat", "cow", "dog")
    assert train.read(np.arange(3))[1].shape == (3,)


def test_a_regression_of_two_values(tmp_path: Path, open_one: Open) -> None:
    np.savez(tmp_path / "a.npz", x=X, y=np.ones((12, 2), np.float32))
    train = open_one(source="npy", path=str(tmp_path / "a.npz")).train
    assert (train.num_classes, train.num_outputs, train.class_names) == (None, 2, ())
    targets = train.read(np.arange(3))[1]
    assert (targets.shape, targets.dtype) == ((3, 2), np.float64)


@pytest.mark.parametrize(
    ("arrays", "message"),
    [
        ({"x": X, "y": Y[:5]}, r"differ in their numbers of samples \(x 12, y 5\)"),
        (
            {"x": X},
            "has no array called label, y, labels, target: set data.target to the array to predict. Available: x",
        ),
        ({"y": Y}, 'has no features: its only array is the target, "y"'),
        ({"x": X.astype(complex), "y": Y}, 'array "x" is complex128, but inputs must be real numbers'),
        ({"x": X, "y": Y.astype(complex)}, 'array "y" is of complex128, which cannot be a target'),
        ({"x": X, "y": np.eye(12, dtype=int)}, r'targets "y" are of int64 and shape \[12, 12\]; classes need one'),
        ({"x": X, "y": np.array(3)}, '"y" is a single value'),
        ({"x": X, "y": np.array([{}] * 12)}, "it contains Python objects"),
    ],
)
def test_arrays_that_do_not_fit(tmp_path: Path, arrays: dict[str, np.ndarray], message: str) -> None:
    np.savez(tmp_path / "a.npz", **arrays)
    with pytest.raises(DataError, match=message):
        open_source(SourceOptions(str(tmp_path / "a.npz")))


def test_files_that_are_something_else(tmp_path: Path) -> None:
    (tmp_path / "a.npz").write_text("1,2,3")
    with pytest.raises(DataError, match=r"a.npz is neither a .npy file nor a complete .npz archive"):
        open_source(SourceOptions(str(tmp_path / "a.npz")))
    np.save(tmp_path / "y.npy", Y)
    (tmp_path / "x.npy").write_text("1,2,3")
    with pytest.raises(DataError, match=r"x.npy cannot be read: .*magic string"):
        open_source(SourceOptions(str(tmp_path / "x.npy")))
    np.save(tmp_path / "x.npy", X)
    (tmp_path / "x.npy").write_bytes((tmp_path / "x.npy").read_bytes()[:-9])
    with pytest.raises(DataError, match=r"x.npy cannot be read: its header specifies 416 bytes, but it has 407"):
        open_source(SourceOptions(str(tmp_path / "x.npy")))


def test_training_and_test_data_must_have_one_shape(tmp_path: Path, open_one: Open) -> None:
    np.savez(tmp_path / "a.npz", x=X, y=Y)
    np.savez(tmp_path / "b.npz", x=X[:, :2], y=Y)
    with pytest.raises(DataError, match=r"training and test samples differ: .*\[3, 2\] and .*b.npz of shape \[2, 2\]"):
        open_one(source="npy", path=str(tmp_path / "a.npz"), test_path=str(tmp_path / "b.npz"))


def test_many_whole_numbers_as_targets_are_worth_a_note(tmp_path: Path, open_one: Open) -> None:
    np.savez(tmp_path / "a.npz", x=np.ones((2000, 1)), y=np.arange(2000) * 5)
    assert "2,000 different whole numbers" in str(open_one(source="npy", path=str(tmp_path / "a.npz")).report)


def archive(path: Path, header: str = "(4, 1)", compression: int = zipfile.ZIP_DEFLATED) -> bytes:
    """An archive whose `x` says in its header that it has another shape than the four numbers that it holds."""
    with zipfile.ZipFile(path, "w", compression) as file:
        for name, array in {"x": np.random.default_rng(0).normal(size=(4, 1)), "y": np.arange(4)}.items():
            content = io.BytesIO()
            np.save(content, array)
            file.writestr(
                f"{name}.npy", content.getvalue().replace(b"(4, 1), }".ljust(24), f"{header}, }}".encode().ljust(24))
            )
    return path.read_bytes()


@pytest.mark.parametrize("damage", ["claim", "stored claim", "deflated", "directory", "method", "header"])
def test_damaged_archives_are_named(open_one: Open, tmp_path: Path, damage: str) -> None:
    path = tmp_path / "a.npz"
    claims = {"claim": "(60000000000,)", "stored claim": "(60000000000,)", "header": "(4, 1"}
    content = bytearray(archive(path, claims.get(damage, "(4, 1)"), 0 if damage == "stored claim" else 8))
    entry = content.find(b"PK\x01\x02")
    if damage == "deflated":
        content[60:90] = b"\xff" * 30
    if damage == "directory":
        content[entry : entry + 4] = b"\0" * 4
    if damage == "method":
        content[entry + 10] = 99
    path.write_bytes(content)
    with pytest.raises(DataError, match=r"a.npz(: array \"x\")? (cannot be read|is neither .* a complete .npz)"):
        open_one(source="npy", path=str(path))


def test_words_in_bytes_are_utf_8(open_one: Open, tmp_path: Path) -> None:
    np.savez(tmp_path / "a.npz", x=np.zeros((2, 1)), y=np.array(["caf\u00e9".encode(), b"tea"]))
    assert open_one(source="npy", path=str(tmp_path / "a.npz"), test_fraction=0.0).train.class_names == (
        "caf\u00e9",
        "tea",
    )
    np.savez(tmp_path / "a.npz", x=np.zeros((2, 1)), y=np.array([b"caf\xe9", b"tea"]))
    with pytest.raises(DataError, match=r'a.npz: the text of array "y" cannot be read: .utf-8. codec'):
        open_one(source="npy", path=str(tmp_path / "a.npz"))


def test_arrays_to_validate_on_are_no_features(tmp_path: Path, open_one: Open) -> None:
    x, y = np.zeros((4, 2)), np.arange(4)
    np.savez(tmp_path / "a.npz", x_train=x, y_train=y, x_val=x, y_val=y)
    assert open_one(source="npy", path=str(tmp_path / "a.npz")).train.sample_shape == (2,)
