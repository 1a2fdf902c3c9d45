"""Opening data together: one error for all ranks, the same data in any world, missing packages."""

from __future__ import annotations

import builtins
import importlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hpctrain.data.open import open_data
from hpctrain.data.preparation_file import from_arrays
from hpctrain.errors import DataError, EnvironmentProblem
from hpctrain.job.settings import Data
from hpctrain.layout.rank_group import RankGroup

Open = Callable[..., Any]


def test_an_error_on_some_ranks_is_raised_on_all(run_ranks: Open) -> None:
    def work(rank: int, gather: Any) -> str:
        def fail_on_odd_ranks() -> int:
            if rank % 2:
                raise DataError(f"rank {rank} cannot")
            return rank

        try:
            RankGroup(rank, 4, gather).each(fail_on_odd_ranks)
        except DataError as error:
            return str(error)
        return "no error"

    assert run_ranks(4, work) == ["rank 1 cannot"] * 4


def test_results_of_all_ranks_are_collected_in_order(run_ranks: Open) -> None:
    assert run_ranks(3, lambda rank, gather: RankGroup(rank, 3, gather).collect(lambda: rank * 10)) == [[0, 10, 20]] * 3


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize("size", [2, 3, 8])
@pytest.mark.parametrize("partition", ["batch", "range", "random", "hash"])
def test_training_and_test_data_are_the_same_in_any_world(
    open_ranks: Open, everything: Open, size: int, partition: str
) -> None:
    for part in ("train", "test"):
        serial = everything(open_ranks(1, source="digits"), part)
        shared = everything(open_ranks(size, source="digits", partition=partition), part)
        np.testing.assert_array_equal(shared[0], serial[0])
        np.testing.assert_allclose(shared[1], serial[1], rtol=1e-12, atol=1e-12)
        np.testing.assert_array_equal(shared[2], serial[2])


@pytest.mark.parametrize("source", ["npy", "hdf5"])
def test_a_test_file_may_have_other_names(open_ranks: Open, everything: Open, tmp_path: Path, source: str) -> None:
    def write(name: str, **arrays: np.ndarray) -> str:
        if source == "npy":
            np.savez(tmp_path / f"{name}.npz", **arrays)
            return str(tmp_path / f"{name}.npz")
        with pytest.importorskip("h5py").File(tmp_path / f"{name}.h5", "w") as file:
            file.update(arrays)
        return str(tmp_path / f"{name}.h5")

    first, second, labels = np.arange(6.0), -np.arange(6.0), np.arange(6) % 2
    settings = {"source": source, "normalize": "none", "features": ["u", "v"], "target": "kind"}
    settings["path"] = write("train", u=first, v=second, kind=labels)
    test_path = write("test", a=second, b=first, answers=1 - labels)
    with pytest.raises(DataError, match=r'no \w+ "kind".* data\.test_target and data\.test_features'):
        open_ranks(2, **settings, test_path=test_path)
    names = {"test_features": ["b", "a"], "test_target": "answers"}
    _, inputs, targets = everything(open_ranks(2, **settings, **names, test_path=test_path), "test")
    np.testing.assert_equal((inputs, targets), (np.c_[first, second], 1 - labels))
    with pytest.raises(DataError, match=r"name arrays in data\.test_path"):
        open_ranks(1, **settings, **names)


def test_the_split_has_its_own_seed(open_one: Open, everything: Open) -> None:
    targets = [everything([open_one(source="digits", split_seed=seed)], "test")[2] for seed in (0, 0, 1)]
    np.testing.assert_array_equal(targets[0], targets[1])
    assert not np.array_equal(targets[0], targets[2])


def test_a_test_set_of_its_own_may_have_gaps_of_its_own(open_ranks: Open, everything: Open, tmp_path: Path) -> None:
    (tmp_path / "train.csv").write_text("a,y\n1,0\n3,1\n")
    (tmp_path / "test.csv").write_text("a,y\n,0\n5,1\n9,\n")
    settings = {"source": "csv", "path": str(tmp_path / "train.csv"), "test_path": str(tmp_path / "test.csv")}
    with pytest.raises(DataError, match=r"test.csv has 2 missing values in 2 of 3 samples"):
        open_ranks(2, **settings)
    opened = open_ranks(2, missing="impute", **settings)
    assert everything(opened, "test")[1].tolist() == [[0], [3]]
    assert everything(open_ranks(2, missing="drop", **settings), "test")[1].tolist() == [[3]]


@pytest.mark.parametrize(("source", "module", "package"), [("parquet", "pyarrow", "pyarrow"), ("hdf5", "h5py", "h5py")])
def test_a_missing_package(
    open_one: Open, tmp_path: Path, source: str, module: str, package: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def import_module(name: str, *rest: Any) -> Any:
        if name.split(".")[0] == module:
            raise ModuleNotFoundError(f"No module named '{name}'")
        return original(name, *rest)

    original = importlib.import_module
    monkeypatch.setattr(importlib, "import_module", import_module)
    with pytest.raises(EnvironmentProblem, match=rf'data.source = "{source}" needs {package}, .* pip install hpctrain'):
        open_one(source=source, path=str(tmp_path))


def test_the_digits_import_no_package_that_they_do_not_need(monkeypatch: pytest.MonkeyPatch, open_one: Open) -> None:
    original = builtins.__import__

    def watched(name: str, *rest: Any) -> Any:
        assert name.split(".")[0] not in {"torch", "cupy", "pyarrow", "h5py", "PIL", "mpi4py"}
        return original(name, *rest)

    monkeypatch.setattr(builtins, "__import__", watched)
    assert len(open_one(source="digits").train) == 1438


def test_a_dataset_with_a_shape_that_does_not_fit(open_ranks: Open) -> None:
    with pytest.raises(DataError, match=r"data.shape is \[1, 28, 28\], 784 values, but a sample of digits has 64"):
        open_ranks(2, source="digits", shape=[1, 28, 28])


def write_prices(path: Path) -> np.ndarray:
    """Of 40 houses, in a CSV; returns them."""
    prices = 3e5 + 1e4 * np.random.default_rng(0).normal(size=40).round(2)
    rows = [f"{index},{'old' if index % 3 else 'new'},{price}" for index, price in enumerate(prices)]
    path.write_text("\n".join(["size,age,price", *rows, ""]))
    return prices


@pytest.mark.parametrize("size", [1, 3])
def test_values_are_learned_in_units_of_their_deviation(
    open_ranks: Open, everything: Open, tmp_path: Path, size: int
) -> None:
    prices = write_prices(tmp_path / "a.csv")
    settings = {"source": "csv", "path": str(tmp_path / "a.csv"), "features": ["size"], "test_fraction": 0.25}
    raw = open_ranks(size, **settings)
    assert "values to predict are about 3e+05" in raw[0].report[-1]
    opened = open_ranks(size, normalize_targets="standard", **settings)
    assert "values to predict" not in str(opened[0].report)
    train, test = (everything(raw, part)[2] for part in ("train", "test"))
    assert sorted([*train[:, 0], *test[:, 0]]) == sorted(prices)
    for part, values in (("train", train), ("test", test)):
        expected = (values - train.mean()) / train.std()
        np.testing.assert_allclose(everything(opened, part)[2], expected, rtol=1e-9, atol=1e-12)


def test_whole_numbers_in_units_of_their_deviation_are_values(open_ranks: Open, tmp_path: Path) -> None:
    rows = "".join(f"{index},{1000 + 7 * index},{'ab'[index % 2]}\n" for index in range(50))
    (tmp_path / "a.csv").write_text(f"size,price,kind\n{rows}")
    settings = {"source": "csv", "path": str(tmp_path / "a.csv"), "features": ["size"]}
    with pytest.raises(DataError, match="50 different whole numbers"):
        open_ranks(2, target="price", **settings)
    first, *_ = open_ranks(2, target="price", normalize_targets="standard", **settings)
    assert first.train.num_classes is None
    with pytest.raises(DataError, match="a regression needs numeric targets"):
        open_ranks(2, target="kind", normalize_targets="standard", **settings)


def test_the_record_says_what_samples_went_through(open_one: Open, everything: Open, tmp_path: Path) -> None:
    prices = write_prices(tmp_path / "a.csv")
    settings = {"categories": ["age"], "normalize_targets": "standard", "test_fraction": 0}
    opened = open_one(source="csv", path=str(tmp_path / "a.csv"), **settings)
    np.savez(tmp_path / "preparation.npz", **opened.preparation)
    with np.load(tmp_path / "preparation.npz") as record:
        assert record["features"].tolist() == ["size", "age=new", "age=old"]
        samples = np.array([[index, index % 3 == 0, index % 3 != 0] for index in range(40)], float)
        _, inputs, targets = everything([opened])
        np.testing.assert_allclose((samples - record["shift"]) / record["divisor"], inputs)
        np.testing.assert_allclose(targets[:, 0] * record["target_divisor"] + record["target_shift"], prices)
        prepare = from_arrays(record)
    np.testing.assert_allclose(prepare.transform(samples), inputs)
    np.testing.assert_allclose(prepare.targets.decode(targets)[:, 0], prices)


def test_labels_stored_as_real_numbers(run_ranks: Open, open_one: Open, tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("a,y\n" + "".join(f"{index},{index % 2}.0\n" for index in range(20)))
    settings = Data(source="csv", path=str(tmp_path / "a.csv"), test_fraction=0)
    said = open_one(source="csv", path=str(tmp_path / "a.csv")).report[-1]
    assert said.endswith("targets are real numbers (0, 1); for classes set training.loss=cross_entropy")

    def work(rank: int, gather: Any) -> Any:
        return open_data(settings, dtype="float32", rank=rank, size=3, gather=gather, predicts="classes")

    for opened in run_ranks(3, work):
        assert opened.train.class_names == ("0", "1")


@pytest.mark.parametrize("others", ["1a", "3e1"])
def test_codes_that_look_like_real_numbers_are_labels_where_classes_are_asked_for(
    run_ranks: Open, tmp_path: Path, others: str
) -> None:
    rows = "".join(f"{index},{('2e1', others)[index % 2]}\n" for index in range(20))
    (tmp_path / "a.csv").write_text(f"a,y\n{rows}")
    settings = Data(source="csv", path=str(tmp_path / "a.csv"), test_fraction=0)

    def work(rank: int, gather: Any) -> Any:
        return open_data(settings, dtype="float32", rank=rank, size=2, gather=gather, predicts="classes")

    for opened in run_ranks(2, work):
        assert opened.train.class_names == tuple(sorted(["2e1", others]))


@pytest.mark.parametrize("size", [1, 3])
def test_labels_of_test_data_may_be_stored_as_real_numbers(
    open_ranks: Open, everything: Open, tmp_path: Path, size: int
) -> None:
    """As pandas does where one is missing. The training data decide that they are classes."""
    inputs = {"x_train": np.zeros((4, 2)), "x_test": np.zeros((3, 2))}
    np.savez(tmp_path / "a.npz", **inputs, y_train=np.array([0, 1, 0, 1]), y_test=np.array([1.0, np.nan, 0.0]))
    opened = open_ranks(size, source="npy", path=str(tmp_path / "a.npz"), missing="drop")
    assert opened[0].train.class_names == ("0", "1")
    assert everything(opened, "test")[2].tolist() == [1, 0]


def test_all_samples_to_test_on_may_be_called_inf(open_ranks: Open, tmp_path: Path) -> None:
    (tmp_path / "train.csv").write_text("a,label\n1,low\n2,inf\n3,low\n")
    (tmp_path / "test.csv").write_text("a,label\n4,inf\n")
    paths = {"path": str(tmp_path / "train.csv"), "test_path": str(tmp_path / "test.csv")}
    for opened in open_ranks(2, source="csv", **paths):
        assert opened.test.class_names == ("inf", "low")


def test_a_single_class_is_told(open_one: Open, tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("a,label\n1,dog\n2,dog\n3,dog\n")
    assert 'all targets are "dog": there is nothing to learn' in str(
        open_one(source="csv", path=str(tmp_path / "a.csv")).report
    )


@pytest.mark.parametrize(
    ("others", "message"),
    [
        ({"x": np.zeros((0, 2)), "y": np.zeros(0)}, "rank 1 has 0 samples of .*, and rank 0 has 4 samples of"),
        ({"x": np.zeros((4, 3)), "y": np.zeros(4)}, r"rank 1 has .* with samples of shape \[3\], and rank 0 has"),
    ],
    ids=["no samples", "another shape"],
)
def test_copies_that_differ_are_refused_on_all_ranks(
    run_ranks: Open, tmp_path: Path, others: dict[str, np.ndarray], message: str
) -> None:
    """None waits for a rank that has given up already."""
    np.savez(tmp_path / "0.npz", x=np.zeros((4, 2)), y=np.zeros(4))
    np.savez(tmp_path / "1.npz", **others)

    def work(rank: int, gather: Any) -> str:
        settings = Data(source="npy", path=str(tmp_path / f"{rank % 2}.npz"))
        with pytest.raises(DataError, match=message) as refused:
            open_data(settings, dtype="float32", rank=rank, size=3, gather=gather)
        return str(refused.value)

    assert len({*run_ranks(3, work)}) == 1


def test_what_never_varies_is_scaled_all_the_same(open_one: Open, tmp_path: Path) -> None:
    """A pixel at the border may be black in all images to train on, and white in one to test on."""
    np.savez(tmp_path / "train.npz", x=np.array([[0, 10], [0, 20], [0, 30]], np.uint8), y=np.arange(3))
    np.savez(tmp_path / "test.npz", x=np.array([[255, 20]], np.uint8), y=np.arange(1))
    paths = {"path": str(tmp_path / "train.npz"), "test_path": str(tmp_path / "test.npz")}
    test = open_one(source="npy", scale=255.0, **paths).test
    assert test.read(np.arange(1))[0].tolist() == [[1, 0]]


@pytest.mark.parametrize("partition", ["batch", "hash"])
def test_values_without_a_deviation_are_refused(open_ranks: Open, tmp_path: Path, partition: str) -> None:
    """Divided by an infinite one all would be 0, also those of the other samples."""
    (tmp_path / "a.csv").write_text("a,b,y\n1,1,0\n2,1e300,1\n3,-1e300,0\n4,5,1\n")
    with pytest.raises(DataError, match='column "b" has values so large'):
        open_ranks(2, source="csv", path=str(tmp_path / "a.csv"), partition=partition, test_fraction=0)


def test_classes_that_are_one_hot_are_told(open_one: Open, tmp_path: Path) -> None:
    np.savez(tmp_path / "a.npz", x=np.zeros((6, 2)), y=np.eye(3)[[0, 1, 2, 0, 1, 2]])
    report = open_one(source="npy", path=str(tmp_path / "a.npz"), normalize="none").report
    assert report[-1].endswith("(one-hot), save their numbers: targets.argmax(1)")


@pytest.mark.parametrize("split", ["random", "stratified"])
def test_a_training_sample_is_traced_to_its_line(open_ranks: Open, tmp_path: Path, split: str) -> None:
    """Each row holds the numbers of its file and its line; line 2 is dropped."""
    for file in range(2):
        rows = "".join(f"{file},{line},{line % 2}\n" for line in range(3, 23))
        (tmp_path / f"{file}.csv").write_text(f"a,b,y\n0,,1\n{rows}")
    settings = {"source": "csv", "path": str(tmp_path), "missing": "drop", "normalize": "none", "split": split}
    for data in open_ranks(2, **settings, partition="range"):
        places = [f"{tmp_path}/{file:.0f}.csv, line {line:.0f}" for file, line in data.train.read(data.train.held)[0]]
        assert [*map(data.where, data.train.held)] == places


def test_a_sample_of_a_removed_file_has_its_row(open_one: Open, tmp_path: Path) -> None:
    (path := tmp_path / "all.csv").write_text("a,y\n,0\n1,0\n3,1\n")
    data = open_one(source="csv", path=str(path), missing="drop", test_fraction=0)
    path.unlink()
    assert data.where(1) == f"{path}, sample 2 (from 0)"
