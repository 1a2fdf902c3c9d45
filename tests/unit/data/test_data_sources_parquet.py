"""Parquet files and folders as Spark writes them; a rank reads its row groups and no others."""

from __future__ import annotations

from collections.abc import Callable
from decimal import Decimal
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hpctrain.data.share import Share, read_rows
from hpctrain.data.sources.parquet import Parquet, open_source
from hpctrain.data.sources.source import SourceOptions
from hpctrain.errors import DataError

pa = pytest.importorskip("pyarrow")
pq = pytest.importorskip("pyarrow.parquet")
Open = Callable[..., Any]


def columns(start: int, stop: int) -> dict[str, Any]:
    rows = np.arange(start, stop)
    return {"a": rows.astype(np.float32), "b": rows * 10, "label": rows % 3}


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """100 samples in row groups of 7."""
    pq.write_table(pa.table(columns(0, 100)), tmp_path / "a.parquet", row_group_size=7)
    return tmp_path / "a.parquet"


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """30 samples in three files, with what else Spark leaves in a folder."""
    root = tmp_path / "spark"
    root.mkdir()
    for part, (start, stop) in enumerate([(0, 10), (10, 10), (10, 30)]):
        pq.write_table(pa.table(columns(start, stop)), root / f"part-0000{part}-x.snappy.parquet", row_group_size=4)
        (root / f".part-0000{part}-x.snappy.parquet.crc").write_bytes(b"crc")
    (root / "_SUCCESS").touch()
    (root / "_temporary").mkdir()
    (root / "_temporary" / "part-9.parquet").write_bytes(b"unfinished")
    return root


def test_a_file_and_a_folder(file: Path, folder: Path) -> None:
    for path, length, units in [(file, 100, (7,) * 14 + (2,)), (folder, 30, (4, 4, 2, 4, 4, 4, 4, 4))]:
        source = open_source(SourceOptions(str(path)))
        assert (len(source), tuple(unit for unit in source.units if unit)) == (length, units)
        rows = np.arange(0, length, 3)
        inputs, targets = source.read(rows)
        np.testing.assert_array_equal(inputs, np.column_stack([rows, rows * 10]))
        np.testing.assert_array_equal(targets, rows % 3)
        assert [array.shape for array in source.read(rows[:0])] == [(0, 2), (0,)]


@pytest.mark.parametrize("ranks", [1, 2, 3, 4])
def test_a_rank_reads_only_its_row_groups(file: Path, ranks: int, monkeypatch: pytest.MonkeyPatch) -> None:
    groups: list[list[int]] = []
    original = Parquet._batches

    def counted(self: Parquet, file: Any, group: int, names: Any) -> Any:
        groups[-1].append(group)
        return original(self, file, group, names)

    monkeypatch.setattr(Parquet, "_batches", counted)
    for rank in range(ranks):
        groups.append([])
        share = Share.of(open_source(SourceOptions(str(file))), "range", rank, ranks, 0).with_loaded(read_rows)
        assert 100 / ranks - 7 <= len(share.rows) <= 100 / ranks + 7
    assert [group for part in groups for group in part] == list(range(15))


@pytest.mark.quick_cases(6)
@pytest.mark.parametrize("size", [1, 3, 8, 50])
@pytest.mark.parametrize("partition", ["auto", "batch", "random", "hash"])
def test_any_world_reads_the_same(open_ranks: Open, everything: Open, folder: Path, size: int, partition: str) -> None:
    opened = open_ranks(
        size, source="parquet", path=str(folder), partition=partition, normalize="none", test_fraction=0.0
    )
    ids, inputs, targets = everything(opened)
    np.testing.assert_array_equal(ids, np.arange(30))
    np.testing.assert_array_equal(inputs, np.column_stack([ids, ids * 10]))
    np.testing.assert_array_equal(targets, ids % 3)


def test_a_single_row_group_is_still_shared_out(open_ranks: Open, tmp_path: Path) -> None:
    pq.write_table(pa.table(columns(0, 40)), tmp_path / "one.parquet")
    opened = open_ranks(4, source="parquet", path=str(tmp_path / "one.parquet"), test_fraction=0.0, partition="range")
    assert [len(data.train.held) for data in opened] == [10, 10, 10, 10]


def test_partition_columns(tmp_path: Path, open_one: Open, everything: Open) -> None:
    table = pa.table({"a": [1.0, 2, 3, 4], "year": [2020, 2021, 2020, 2021], "kind": ["x/y", "z", "z", None]})
    pq.write_to_dataset(table, tmp_path / "hive", partition_cols=["kind", "year"])
    settings = {"source": "parquet", "path": str(tmp_path / "hive"), "test_fraction": 0.0}
    opened = open_one(target="kind", normalize="none", missing="drop", **settings)
    _, inputs, targets = everything([opened])
    assert opened.train.class_names == ("x/y", "z")
    assert sorted(zip(*inputs.T.tolist(), targets.tolist(), strict=True)) == [(1, 2020, 0), (2, 2021, 1), (3, 2020, 1)]
    opened = open_one(target="year", normalize="none", **settings)
    _, inputs, _ = everything([opened])
    assert sorted(map(tuple, inputs.tolist())) == [(1, 0, 1, 0), (2, 0, 0, 1), (3, 0, 0, 1), (4, 1, 0, 0)]
    assert '"kind" 3' in opened.report[-1]


def test_long_numbers_in_names_of_folders_are_exact(tmp_path: Path) -> None:
    days = [20240131, 20240201, 20240203]
    for day in days:
        (tmp_path / f"day={day}").mkdir()
        pq.write_table(pa.table({"a": pa.array([1.0], pa.float32()), "y": [0]}), tmp_path / f"day={day}" / "part-0")
    assert open_source(SourceOptions(str(tmp_path))).read(np.arange(3))[0][:, 1].tolist() == days


@pytest.mark.parametrize("more", ["0.parquet", "2.parquet", "year=2024/part-0"])
def test_a_column_that_only_some_files_have_is_refused(tmp_path: Path, more: str) -> None:
    pq.write_table(pa.table({"a": [1.0], "y": [0]}), tmp_path / "1.parquet")
    (tmp_path / more).parent.mkdir(exist_ok=True)
    pq.write_table(pa.table({"a": [1.0], "b": [2.0], "y": [0]}), tmp_path / more)
    with pytest.raises(DataError, match=r'1.parquet has no column "b", .* select columns that all files have'):
        open_source(SourceOptions(str(tmp_path)))
    assert open_source(SourceOptions(str(tmp_path), features=("a",))).read(np.arange(2))[0].tolist() == [[1], [1]]


def test_test_data_in_folders_with_other_words(tmp_path: Path, open_one: Open, everything: Open) -> None:
    for part, regions in {"train": ["north", "south"], "test": ["south", "west"]}.items():
        for region in regions:
            (tmp_path / part / f"region={region}").mkdir(parents=True)
            pq.write_table(pa.table({"a": [1.0], "y": [0]}), tmp_path / part / f"region={region}" / "part-0")
    paths = {"path": str(tmp_path / "train"), "test_path": str(tmp_path / "test")}
    opened = open_one(source="parquet", normalize="none", **paths)
    assert everything([opened])[1].tolist() == [[1, 1, 0, 0], [1, 0, 1, 0]]
    assert everything([opened], "test")[1].tolist() == [[1, 0, 1, 0], [1, 0, 0, 1]]


def test_test_data_with_a_word_where_training_data_have_numbers(tmp_path: Path, open_ranks: Open) -> None:
    for folder in ("train/region=1", "train/region=2", "test/region=west"):
        (tmp_path / folder).mkdir(parents=True)
        pq.write_table(pa.table({"a": [1.0], "y": [0]}), tmp_path / folder / "part-0")
    settings = {"source": "parquet", "path": str(tmp_path / "train"), "test_path": str(tmp_path / "test")}
    with pytest.raises(DataError, match=r'"region" is "west", which is not a number, .* add the column to data.categ'):
        open_ranks(2, **settings)
    assert open_ranks(2, categories=["region"], **settings)[0].train.sample_shape == (4,)


def test_nulls_are_missing_values(tmp_path: Path, open_one: Open, everything: Open) -> None:
    table = pa.table(
        {
            "a": pa.array([1, None, 3, 4], pa.int64()),
            "b": [True, False, None, True],
            "c": pa.array([Decimal("1.5"), Decimal("2.5"), Decimal("3.5"), Decimal("4.5")]),
            "y": pa.array([5, 6, 7, None], pa.int32()),
        }
    )
    pq.write_table(table, tmp_path / "n.parquet", row_group_size=2)
    settings = {"source": "parquet", "path": str(tmp_path / "n.parquet"), "test_fraction": 0.0}
    with pytest.raises(DataError, match=r'3 missing values in 3 of 4 samples; .*, row 1 \(from 0\), column "a"'):
        open_one(**settings)
    opened = open_one(missing="impute", normalize="none", **settings)
    _, inputs, targets = everything([opened])
    np.testing.assert_array_equal(inputs, [[1, 1, 1.5], [2, 0, 2.5], [3, 0.5, 3.5]])
    assert opened.train.class_names == ("5", "6", "7")
    assert targets.tolist() == [0, 1, 2]


@pytest.mark.parametrize("kind", ["string", "dictionary", "string_view", "binary", "uint64", "decimal", "float"])
def test_kinds_of_targets(tmp_path: Path, open_one: Open, everything: Open, kind: str) -> None:
    target = {
        "string": pa.array(["u", "v", "u"]),
        "dictionary": pa.array(["u", "v", "u"]).dictionary_encode(),
        "string_view": pa.array(["u", "v", "u"], pa.string_view()),
        "binary": pa.array([b"u", b"v", b"u"]),
        "uint64": pa.array([2**63, 2**63 + 1, 2**63], pa.uint64()),
        "decimal": pa.array([Decimal(7), Decimal(8), Decimal(7)], pa.decimal128(4, 0)),
        "float": pa.array([0.0, 1.0, 0.0], pa.float32()),
    }[kind]
    try:
        pq.write_table(pa.table({"a": [1.0, 2, 3], "y": target}), tmp_path / "t.parquet")
    except pa.ArrowNotImplementedError:
        pytest.skip(f"pyarrow {pa.__version__} cannot write {kind}")
    opened = open_one(source="parquet", path=str(tmp_path / "t.parquet"), test_fraction=0.0)
    assert everything([opened])[2].ravel().tolist() == [0, 1, 0]
    if kind == "uint64":
        assert opened.train.class_names == (str(2**63), str(2**63 + 1))
    assert opened.train.num_classes == (None if kind == "float" else 2)


def test_small_columns_are_held_as_float32(file: Path, tmp_path: Path) -> None:
    assert open_source(SourceOptions(str(file), features=("a",))).read(np.arange(2))[0].dtype == np.float32
    assert open_source(SourceOptions(str(file))).read(np.arange(2))[0].dtype == np.float64


def test_the_index_of_pandas_is_no_feature(tmp_path: Path) -> None:
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame({"a": [1.0, 2.0, 3.0], "b": [4.0, 5.0, 6.0], "y": [0, 1, 0]})
    frame.iloc[[2, 0, 1]].to_parquet(tmp_path / "shuffled.parquet")
    source = open_source(SourceOptions(str(tmp_path / "shuffled.parquet")))
    assert source.read(np.arange(3))[0].tolist() == [[3, 6], [1, 4], [2, 5]]
    assert '"__index_level_0__" is the index of the rows and no feature' in source.notes[0]
    frame.set_index("a").to_parquet(tmp_path / "named.parquet")
    assert open_source(SourceOptions(str(tmp_path / "named.parquet"))).columns == (("b",), "y")
    assert open_source(SourceOptions(str(tmp_path / "named.parquet"), features=("a", "b"))).input_shape == (2,)


def test_a_partition_column_that_is_in_the_files_too_counts_once(tmp_path: Path) -> None:
    for key in (3, 4):
        (tmp_path / f"k={key}").mkdir()
        pq.write_table(pa.table({"a": [1.0], "k": [key], "y": [0]}), tmp_path / f"k={key}" / "a.parquet")
    assert open_source(SourceOptions(str(tmp_path))).read(np.arange(2))[0].tolist() == [[1, 3], [1, 4]]


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("nothing", [pa.null(), pa.float64()], ids=str)  # as pandas writes it
@pytest.mark.parametrize("kind", ["int64", "float64", "string"])
def test_a_file_in_which_a_column_is_all_null(
    tmp_path: Path, open_ranks: Open, everything: Open, kind: str, nothing: pa.DataType, size: int
) -> None:
    target = pa.array([0, 1]).cast(getattr(pa, kind)())
    pq.write_table(pa.table({"a": pa.nulls(2), "y": target}), tmp_path / "1.parquet")
    pq.write_table(pa.table({"a": [1.0, 3.0], "y": pa.nulls(2, nothing)}), tmp_path / "0.parquet")
    pq.write_table(pa.table({"a": [1.0, 3.0], "y": target}), tmp_path / "2.parquet")
    opened = open_ranks(
        size, source="parquet", path=str(tmp_path), missing="impute", normalize="none", test_fraction=0.0
    )
    _, inputs, targets = everything(opened)
    assert (inputs.ravel().tolist(), targets.ravel().tolist()) == ([2, 2, 1, 3], [0, 1, 0, 1])


@pytest.mark.parametrize("size", [1, 2])
def test_a_file_that_lacks_some_classes(tmp_path: Path, open_ranks: Open, everything: Open, size: int) -> None:
    """pandas writes its whole numbers as real ones; they are no values all the same."""
    for name, targets in {"0": pa.array([0, 1]), "1": pa.array([1.0, None])}.items():
        pq.write_table(pa.table({"a": [1.0, 3.0], "y": targets}), tmp_path / f"{name}.parquet")
    opened = open_ranks(size, source="parquet", path=str(tmp_path), missing="drop", test_fraction=0.0)
    assert opened[0].train.class_names == ("0", "1")
    assert everything(opened)[2].tolist() == [0, 1, 1]


def test_links_are_followed_and_files_left_out_are_counted(tmp_path: Path) -> None:
    (tmp_path / "far").mkdir()
    (tmp_path / "here").mkdir()
    pq.write_table(pa.table(columns(0, 3)), tmp_path / "far" / "A.PARQUET")
    (tmp_path / "here" / "linked").symlink_to(tmp_path / "far")
    (tmp_path / "here" / "again").symlink_to(tmp_path / "here")
    (tmp_path / "here" / "notes.txt").touch()
    source = open_source(SourceOptions(str(tmp_path / "here")))
    assert (len(source), source.notes) == (3, (f"{tmp_path / 'here'}: files that are not read: 1 .txt",))


def test_bad_columns_and_files(open_ranks: Open, folder: Path, tmp_path: Path) -> None:
    settings = {"source": "parquet", "path": str(folder)}
    with pytest.raises(DataError, match=r'has no column "lable"; the nearest is "label". Available: a, b, label'):
        open_ranks(2, target="lable", **settings)
    pq.write_table(pa.table({"a": [1.0], "label": [1]}), folder / "part-00009.parquet")
    with pytest.raises(DataError, match=r'part-00009.parquet has no column "b"'):
        open_ranks(2, **settings)
    (folder / "part-00009.parquet").write_bytes(b"PAR1 but not really")
    with pytest.raises(DataError, match=r"part-00009.parquet cannot be read as Parquet"):
        open_ranks(2, **settings)
    pq.write_table(pa.table({"a": ["x"], "label": [1]}), tmp_path / "s.parquet")
    with pytest.raises(DataError, match=r's.parquet, column "a" has type (large_)?string, but inputs must be numbers'):
        open_ranks(1, source="parquet", path=str(tmp_path / "s.parquet"))
    pq.write_table(pa.table({"a": [1.0], "c": [1]}), tmp_path / "s.parquet")
    with pytest.raises(DataError, match=r"s.parquet has no column called label, y, labels, target"):
        open_ranks(1, source="parquet", path=str(tmp_path / "s.parquet"))
    pq.write_table(pa.table(columns(0, 0)), tmp_path / "s.parquet")
    with pytest.raises(DataError, match=r"s.parquet contains no samples"):
        open_ranks(1, source="parquet", path=str(tmp_path / "s.parquet"))
    (tmp_path / "empty").mkdir()
    (tmp_path / "empty" / "data.csv").touch()
    with pytest.raises(DataError, match=r"contains no Parquet files .* found 1 others, such as data.csv"):
        open_ranks(1, source="parquet", path=str(tmp_path / "empty"))
    (tmp_path / "empty" / "_delta_log").mkdir()
    with pytest.raises(
        DataError, match=r"is a Delta table, whose folder also contains files that are no longer part of it"
    ):
        open_ranks(1, source="parquet", path=str(tmp_path / "empty"))
    pq.write_table(pa.Table.from_arrays([pa.array([1.0])] * 3, names=["x", "x", "y"]), tmp_path / "s.parquet")
    with pytest.raises(DataError, match=r's.parquet: several columns are called "x"'):
        open_ranks(2, source="parquet", path=str(tmp_path / "s.parquet"))


VECTORS = np.arange(24, dtype=np.float32).reshape(4, 6)


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize(
    ("column", "shape"),
    [
        (pa.array(VECTORS.tolist(), pa.list_(pa.float32(), 6)), (6,)),
        (pa.array(VECTORS.astype(int).tolist(), pa.large_list(pa.uint8())), (6,)),
        (pa.array(VECTORS.reshape(4, 2, 3).tolist(), pa.list_(pa.list_(pa.float64(), 3), 2)), (2, 3)),
        (pa.array(VECTORS.reshape(4, 2, 3).tolist()), (2, 3)),
        (pa.FixedShapeTensorArray.from_numpy_ndarray(VECTORS.reshape(4, 2, 3)), (6,)),
    ],
    ids=["fixed", "equal", "nested fixed", "nested", "tensor"],
)
def test_a_column_of_lists(
    open_ranks: Open, everything: Open, tmp_path: Path, size: int, column: Any, shape: tuple[int, ...]
) -> None:
    table = pa.table({"vector": column, "age": [7, 8, 9, 10], "label": [0, 1, 0, 1]})
    pq.write_table(table, tmp_path / "a.parquet", row_group_size=3)
    settings = {"source": "parquet", "path": str(tmp_path / "a.parquet"), "normalize": "none", "test_fraction": 0.0}
    opened = open_ranks(size, **settings)
    np.testing.assert_array_equal(everything(opened)[1], np.column_stack([VECTORS, [7, 8, 9, 10]]))
    assert opened[0].preparation["features"].tolist() == [*(f"vector[{place}]" for place in range(6)), "age"]
    alone = open_ranks(size, features=["vector"], **settings)
    np.testing.assert_array_equal(everything(alone)[1], VECTORS.reshape(4, *shape))
    np.testing.assert_array_equal(everything(open_ranks(size, target="vector", **settings))[2], VECTORS)


@pytest.mark.parametrize(
    ("lists", "message"),
    [
        ([[1, 2], [3, 4], [5]], r'row 2 \(from 0\), column "x": a list of 1 values, but the first one has 2'),
        ([None, None, [3, 4]], r'4 missing values in 2 of 3 samples; .* row 0 \(from 0\), column "x\[0\]"'),
        ([[1, 2], [3, None], [5, 6]], r'row 1 \(from 0\), column "x\[1\]"'),
        ([["a"], ["b"], ["c"]], r'column "x" has type list<.*string>, but inputs must be numbers'),
    ],
)
def test_lists_that_are_no_samples(open_one: Open, tmp_path: Path, lists: list[Any], message: str) -> None:
    pq.write_table(pa.table({"x": lists, "label": [0, 1, 0]}), tmp_path / "a.parquet", row_group_size=2)
    with pytest.raises(DataError, match=message):
        open_one(source="parquet", path=str(tmp_path / "a.parquet"))


def test_consecutive_ranges_decode_each_row_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pq.write_table(pa.table({"a": np.arange(1000.0), "label": np.arange(1000)}), tmp_path / "a.parquet")
    monkeypatch.setattr("hpctrain.data.sources.parquet._VALUES_FOR_TRAINING", 200)
    source, decoded = open_source(SourceOptions(str(tmp_path / "a.parquet"))), []
    batches = source._batches

    def counted_batches(*arguments):
        for batch in batches(*arguments):
            decoded.append(len(batch))
            yield batch

    monkeypatch.setattr(source, "_batches", counted_batches)
    for rows in np.arange(600).reshape(-1, 75):
        inputs, targets = source.read(rows)
        assert inputs[:, 0].tolist() == targets.tolist() == rows.tolist()
    assert sum(decoded) == 600
