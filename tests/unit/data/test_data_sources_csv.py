"""CSV files, good and bad."""

from __future__ import annotations

import csv
import gzip
import io
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from hpctrain.data.sources import csv_file, csv_index
from hpctrain.data.sources.catalog import Catalog
from hpctrain.data.sources.csv import open_source
from hpctrain.data.sources.csv_index import CsvIndex
from hpctrain.data.sources.source import SourceOptions
from hpctrain.errors import DataError

Open = Callable[..., Any]
IRIS = "5.1,3.5,setosa\n4.9,3.0,setosa\n6.3,3.3,virginica\n7.0,3.2,versicolor\n6.4,3.2,virginica\n"


@pytest.fixture
def write(tmp_path: Path) -> Callable[[str], str]:
    def write(text: str, name: str = "a.csv") -> str:
        (tmp_path / name).write_bytes(text.encode())
        return str(tmp_path / name)

    return write


def read(path: str, **options: Any) -> tuple[list[list[float]], list[str]]:
    source = open_source(SourceOptions(path, **options))
    inputs, targets = source.read(np.arange(len(source)))
    return inputs.tolist(), targets.tolist()


@pytest.mark.parametrize("header", ["", "long,wide,kind\n", '"long","wide","kind"\r\n', "\ufefflong,wide,kind\n"])
def test_with_and_without_a_header(write: Open, header: str) -> None:
    inputs, targets = read(write(header + IRIS))
    assert inputs == [[5.1, 3.5], [4.9, 3.0], [6.3, 3.3], [7.0, 3.2], [6.4, 3.2]]
    assert targets == ["setosa", "setosa", "virginica", "versicolor", "virginica"]


@pytest.mark.parametrize("delimiter", [";", "\t", "|"])
def test_other_delimiters(write: Open, delimiter: str) -> None:
    assert read(write(IRIS.replace(",", delimiter)))[0][0] == [5.1, 3.5]


def test_columns_are_chosen_by_name(write: Open) -> None:
    path = write("id,a,b,c\n1,2,3,4\n5,6,7,8\n")
    assert read(path, features=("c", "a"), target="b") == ([[4, 2], [8, 6]], ["3", "7"])
    assert read(path, target="id") == ([[2, 3, 4], [6, 7, 8]], ["1", "5"])
    assert read(write("2,3,4\n6,7,8\n", "b.csv"), target="0") == ([[3, 4], [7, 8]], ["2", "6"])
    with pytest.raises(DataError, match=r'has no column "idd"; the nearest is "id". Available: id, a, b, c'):
        read(path, target="idd")
    with pytest.raises(DataError, match=r'data.features contains "c", the column to predict'):
        read(path, features=("a", "c"))


def test_missing_cells_quotes_blank_lines_and_spaces(write: Open) -> None:
    path = write('a,b,kind\n1,,"a, b"\n\n?,2, x \r\n\r\n"3","NaN","line\nbreak"\n4,None,"say ""hi"""')
    inputs, targets = read(path)
    np.testing.assert_array_equal(inputs, [[1, np.nan], [np.nan, 2], [3, np.nan], [4, np.nan]])
    assert targets == ["a, b", "x", "line\nbreak", 'say "hi"']


TABLE = "a,b,kind\n" + "".join(f"{row}.5,{row * 2},{'cat' if row % 2 else 'dog'}\n" for row in range(6))


@pytest.mark.parametrize(
    "content",
    [
        TABLE.replace("\n", "\r").encode(),
        gzip.compress(TABLE.encode()),
        ("sep=;\n" + TABLE.replace(",", ";")).encode(),
        ("# from the sensor\n# " + TABLE).encode(),
        TABLE.replace("\n", ",\n").encode(),
        TABLE.replace(",", " , ").replace("dog", '"dog"').encode(),
        TABLE.replace("\n", "\n ,\t,\n  \n").encode(),
        TABLE.replace("a,b", '"a; in; m","b; c"').encode(),
        ",".join(f"{row - 1 if row else ''},{line}\n" for row, line in enumerate(TABLE.splitlines()))
        .replace("\n,", "\n")
        .encode(),
        ("a,b,kind\n" + "".join(f'"{row}",{line}\n' for row, line in enumerate(TABLE.splitlines()[1:]))).encode(),
    ],
    ids=[
        "cr",
        "gz",
        "excel",
        "comments",
        "closed",
        "spaces",
        "empty",
        "quoted",
        "index",
        "row-names",
    ],
)
def test_a_table_as_other_programs_save_it(content: bytes, tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_bytes(content)
    inputs, targets = read(str(tmp_path / "a.csv"))
    assert inputs == [[row + 0.5, row * 2] for row in range(6)]
    assert targets == ["dog", "cat"] * 3


def test_quotes_inside_values_and_long_values(write: Open) -> None:
    path = write(f'a,kind\n1,3" pipe\n2,4" pipe\n3,{"x" * 200_000}\n4,"a ""b"", c"\n')
    assert read(path)[1] == ['3" pipe', '4" pipe', "x" * 200_000, 'a "b", c']


def test_booleans_are_numbers_and_an_index_is_no_feature(write: Open) -> None:
    path = write("Unnamed: 0,a,b,kind\n0,True,false,x\n1,False,TRUE,y\n")
    assert read(path) == ([[1, 0], [0, 1]], ["x", "y"])
    assert read(path, features=("Unnamed: 0",)) == ([[0], [1]], ["x", "y"])
    assert '"Unnamed: 0" is the index of the rows and no feature' in open_source(SourceOptions(path)).notes[0]


def test_labels_that_are_no_integers_of_64_bits(open_one: Open, write: Open) -> None:
    long = write("a,y\n" + "".join(f"{row},{10**19 + row % 2}\n" for row in range(6)))
    assert open_one(source="csv", path=long).train.class_names == ("1" + "0" * 19, "1" + "0" * 18 + "1")
    zones = write("a,y\n1,1_0\n2,10\n3,1_0\n")
    assert open_one(source="csv", path=zones, test_fraction=0).train.class_names == ("10", "1_0")


def test_what_is_found_can_be_set(open_one: Open, write: Open) -> None:
    path = write("0,1\n1,3\n2,5\n")
    assert read(path, header=True) == ([[1], [2]], ["3", "5"])
    assert read(path, header=False) == ([[0], [1], [2]], ["1", "3", "5"])
    assert read(write("a,b:c\n1,5:7\n", "b.csv"), delimiter=":", features=("c",), target="a,b") == ([[7]], ["1.5"])
    opened = open_one(source="csv", path=path, header=True, delimiter=",", test_fraction=0.0)
    assert (len(opened.train), opened.report) == (
        2,
        (f'{path}: the names of the columns are in line 1; the target is "1"',),
    )


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], deadline=None)
@given(
    st.lists(st.lists(st.text('ab,"\n\r ', max_size=6), min_size=2, max_size=2), max_size=12),
    st.integers(1, 9),
    st.data(),
)
def test_the_index_finds_the_records_that_the_csv_module_writes(
    tmp_path: Path, rows: list[list[str]], block_bytes: int, data: st.DataObject
) -> None:
    text = io.StringIO()
    csv.writer(text, quoting=csv.QUOTE_ALL).writerows(rows)
    path = tmp_path / "records.csv"
    path.write_bytes(text.getvalue().encode())
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(csv_index, "_BLOCK_BYTES", block_bytes)
        index = CsvIndex(np.fromfile(path, np.uint8), ",", str(path), 0, Catalog())
        assert len(index) == len(rows)
        chosen = sorted(data.draw(st.sets(st.integers(0, max(len(rows) - 1, 0)), max_size=len(rows))))
        found = list(csv.reader(io.StringIO(index.text(np.array(chosen, dtype=np.int64)).decode(), newline="")))
    assert found == [rows[number] for number in chosen]


@pytest.mark.parametrize("size", [1, 2, 3, 9])
@pytest.mark.parametrize("partition", ["range", "batch", "random", "hash"])
def test_classes_are_those_of_all_ranks(
    open_ranks: Open, everything: Open, write: Open, size: int, partition: str
) -> None:
    settings = {"source": "csv", "path": write(IRIS), "normalize": "none", "test_fraction": 0.0, "partition": partition}
    opened = open_ranks(size, **settings)
    assert {data.train.class_names for data in opened} == {("setosa", "versicolor", "virginica")}
    _, inputs, targets = everything(opened)
    assert targets.tolist() == [0, 0, 2, 1, 2]
    assert inputs[:, 0].tolist() == [5.1, 4.9, 6.3, 7.0, 6.4]
    held = [len(data.train.held) for data in opened if data.train.held is not None]
    assert sum(held) == (0 if partition == "batch" else 5)


@pytest.mark.parametrize("size", [1, 4])
def test_one_fraction_on_one_rank_makes_a_regression_on_all(
    open_ranks: Open, everything: Open, write: Open, size: int
) -> None:
    path = write("".join(f"{row},{row}\n" for row in range(7)) + "7,7.5\n")
    opened = open_ranks(size, source="csv", path=path, test_fraction=0.0, normalize="none")
    assert all(data.train.num_classes is None for data in opened)
    assert everything(opened)[2].tolist() == [[0], [1], [2], [3], [4], [5], [6], [7.5]]


def test_a_test_file_has_its_columns_in_any_order(open_ranks: Open, everything: Open, write: Open) -> None:
    train = write("a,b,kind\n1,2,x\n3,4,y\n5,6,x\n", "train.csv")
    test = write("kind,extra,b,a\ny,0,20,10\nz,0,40,30\n", "test.csv")
    opened = open_ranks(2, source="csv", path=train, test_path=test, normalize="none")
    _, inputs, targets = everything(opened, "test")
    assert (inputs.tolist(), targets.tolist()) == ([[10, 20], [30, 40]], [1, 2])
    assert opened[0].train.class_names == ("x", "y", "z")
    wrong = write("b,kind,A1\n1,x,2\n", "wrong.csv")
    with pytest.raises(DataError, match=r'wrong.csv has no column "a"'):
        open_ranks(2, source="csv", path=train, test_path=wrong)


def test_fewer_samples_than_ranks(open_ranks: Open, everything: Open, write: Open) -> None:
    opened = open_ranks(7, source="csv", path=write("a,b\n1,0\n2,1\n"), test_fraction=0.0)
    assert everything(opened)[0].tolist() == [0, 1]
    assert everything(opened)[1].tolist() == [[-1], [1]]
    alone = open_ranks(3, source="csv", path=write("1,0\n"))
    assert (len(alone[0].train), alone[0].test) == (1, None)


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a,b,c\n1,2,3\n\n4,5\n7,8,9\n", r"a.csv, line 4: 2 values, but 3 \(a, b, c\) were expected"),
        ("a,b,c\n1,2,3\n4,five,6\n", r'a.csv, line 3, column "b": "five" is not a number; correct it'),
        ("1,2\n" * 5 + "1,2,3\n", r"a.csv, line 6: 3 values, but 2 \(0, 1\) were expected"),
        ("", r"a.csv is empty"),
        (
            '{"a":1,"b":2}\n{"a":3,"b":4}\n',
            r"a.csv is not a CSV file, but JSON: write it as a table, as pandas.read_json",
        ),
        ("a,b\n", r"a.csv contains no samples"),
        ("a,b,a\n1,2,3\n", r"a.csv: several columns are called a: names must be unique"),
        ("a\n1\n2\n", r'a.csv has no features: its only column is the target, "a"'),
        ('a,b\n1,2\n3,"4\n5,6\n', r"a.csv, line 3: not readable as CSV: a quote is opened and not closed"),
        ("a,b\n1,2\n3,4\r5\n", r"a.csv, line 3: not readable as CSV: a carriage return \(CR\) stands inside a value"),
        ("a,b\n1,2,3,4\n4,5,6,7\n", r"a.csv, line 1 has 2 names, but the lines below it have 4 values: correct it"),
        ("a,b,c\nx,2,3\ny,5,6\n", r'line 2, column "a": "x" is not a number; add the column to'),
        ("a,b\n1,2\n3,4\na,b\n5,6\n", r'line 4, column "a": "a" is the name of the column: remove repeated headers'),
        ("1,2\n1,2,3\n4,5,6\n", r"a.csv, line 1: 2 values, but 3"),
        (
            "0,1\n1,3\n2,5\n",
            r"a.csv, line 1 \(0, 1\) may be column names or a sample: set data.header to true or fal",
        ),
        ("a,b\n1_0,1\n2,2\n", r'a.csv, line 2, column "a": "1_0" is not a number'),
        ("a;b\n1,5;1\n2,5;2\n3.5;2", r'line 4, column "a": "3.5" has a decimal point, but the file is read with a'),
        ("a;b\n1,5;1,5\n2,5;2.5\n", r'line 3, column "b": "2.5" has a decimal point, but the file is read with a'),
        ("a;b\n1,500;1\n2;2\n", r'line 2, column "a": "1,500" is ambiguous, .* set data.decimal'),
        ("a;b\n1,5;1\n2.500;2\n", r'line 3, column "a": "2.500" is ambiguous, .* set data.decimal'),
        ("a;b\n1;1,500\n2;2\n", r'line 2, column "b": targets such as "1,500" look like .* data.decimal'),
        ("a,b\n$5,1\n2,2\n", r'line 2, column "a": "\$5" is not a number; write numbers without a unit'),
        (
            "a,b\n1,inf\n2,1e400\n3,-nan\n4,1",
            r'1 missing and 2 infinite values in 3 of 4 samples; .* line 2, column "b"',
        ),
        (
            "a,b,c\nm,kg,s\n1,2,3\n4,5,6\n",
            r"line 1 \(a, b, c\) and line 2 \(m, kg, s\) both look like column names: remove a line of units",
        ),
        ("a b\n1 2\n", r"its only column is the target, \"a b\"; if its values are separated by spaces, write"),
        (
            "a,b\n1,1.5\n2,cat\n",
            r'a.csv, line 3, column "b": a regression needs numeric targets, but there are words such as "cat"',
        ),
    ],
)
def test_bad_files(open_ranks: Open, write: Open, size: int, text: str, message: str) -> None:
    with pytest.raises(DataError, match=message):
        open_ranks(size, source="csv", path=write(text))


def test_a_last_column_that_is_empty_at_first_is_a_column(open_one: Open, write: Open) -> None:
    """Only a separator at the end of every line closes it."""
    rows = "".join(f"{row},2.5,\n" for row in range(300))
    settings = {"source": "csv", "missing": "drop", "test_fraction": 0, "header": False}
    opened = open_one(path=str(write(f"{rows}300,2.5,7.5\n301,2.5,8.5\n")), **settings)
    assert (len(opened.train), opened.train.sample_shape) == (2, (2,))
    assert open_one(path=str(write(rows.replace(",\n", ", \r\n"))), **settings).train.sample_shape == (1,)


def test_the_files_of_a_folder_are_one_table(tmp_path: Path) -> None:
    """As Spark writes them: also empty ones, and ones with a header alone. Columns may have another order."""
    for name, text in {
        "part-00000.csv": "a,word,b,y\n1,x,2,no\n",
        "part-00001.csv": "",
        "part-00002.csv": "a,word,b,y\n",
        "part-00003.csv": "y,b,word,a\nyes,4,long,3\nno,6,,5\n",
        "_SUCCESS": "",
        ".part-00000.csv.crc": "crc",
        "read.me": "how it was made",
    }.items():
        (tmp_path / name).write_text(text)
    source = open_source(SourceOptions(str(tmp_path), features=("a", "b"), target="y"))
    assert source.columns == (("a", "b"), "y")
    inputs, targets = source.read(np.arange(3))
    assert (inputs.tolist(), targets.tolist()) == ([[1, 2], [3, 4], [5, 6]], ["no", "yes", "no"])
    assert [its.tolist() for its in source.read(np.array([1]))] == [[[3, 4]], ["yes"]]
    assert source.read(np.arange(0))[0].shape == (0, 2)
    assert source.read_words(np.array([0, 1, 2]), ["word"]).tolist() == [["x"], ["long"], [""]]  # type: ignore[attr-defined]
    assert source.where(2, 1) == f'{tmp_path}/part-00003.csv, line 3, column "b"'
    assert source.notes[-1].endswith("files that are not read: 1 .me")


def test_files_of_a_folder_without_names(tmp_path: Path) -> None:
    """A part with a single line does not show whether it is a header."""
    (tmp_path / "part-0").write_text("1,2,0\n3,4,1\n5,6,1\n")
    (tmp_path / "part-1").write_text("7,8,0\n")
    assert read(str(tmp_path)) == ([[1, 2], [3, 4], [5, 6], [7, 8]], ["0", "1", "1", "0"])


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"a.csv": "a,b,y\n1,2,0\n3,4,1\n", "b.csv": "a,c,y\n1,2,0\n"}, "b.csv.*(c|no column)"),
        ({"a.csv": "a,b,y\n1,2,0\n3,4,1\n", "b.csv": "a,b,c,y\n1,2,3,0\n"}, "need the same columns"),
        ({"day=1/a.csv": "a,b,y\n1,2,0\n"}, '"day=1" is a folder for a value of a column.*Parquet'),
        ({"a.txt": "1,2"}, "contains no CSV files"),
    ],
)
def test_folders_that_are_no_table(tmp_path: Path, files: dict[str, str], message: str) -> None:
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    with pytest.raises(DataError, match=message):
        open_source(SourceOptions(str(tmp_path)))


@pytest.mark.parametrize(
    ("header", "line", "expected"),
    [
        pytest.param('"a","b","label"\n', "1.5,2,7\n", [1.5, 2], id="pyarrow"),
        pytest.param(",a,b,label\n", "0,1.5,True,7\n", [1.5, 1], id="pandas"),
        pytest.param('"","a","b","label"\n', '"1",1.5,NA,"7"\n', [1.5, np.nan], id="R"),
        pytest.param("\ufeffa;b;c;label\r\n", "1,5;1.234,5;#N/A;7\r\n", [1.5, 1234.5, np.nan], id="spreadsheet"),
        pytest.param("a, b, label\n", "1.5, 2, 7\n", [1.5, 2], id="spaces"),
    ],
)
def test_python_parses_no_sample_of_a_usual_large_file(write, monkeypatch, header, line, expected) -> None:
    pytest.importorskip("pyarrow")
    monkeypatch.setattr(csv_file.Csv, "_samples", lambda *_: pytest.fail("Python parses the samples"))
    inputs, targets = read(write(header + line * 4000))
    np.testing.assert_array_equal(inputs, [expected] * 4000)
    assert targets == ["7"] * 4000


@pytest.mark.parametrize("line", ["{},2,x\n", "1,2,{}\n"])
@pytest.mark.parametrize(
    "cell", ["", "NA", "-nan", "nan(1)", "-0", "1e400", "0x1", ' "1"', '"1\n"', "\r1", "\ufeff1", "1\0", "é", "1,2"]
)
def test_arrow_and_python_agree_on_an_odd_cell(write: Open, monkeypatch, line: str, cell: str) -> None:
    pytest.importorskip("pyarrow")
    path = write("a,b,label\n" + "1,2,x\n" * 300 + line.format(cell) + "1,2,x\n" * 4000)

    def outcome() -> object:
        source = open_source(SourceOptions(path))
        try:
            inputs, targets = source.read(np.arange(300, len(source)))
        except DataError as error:
            return str(error)
        return inputs.tobytes(), targets.tolist(), source.marks.replaced

    with_arrow = outcome()
    monkeypatch.setattr(csv_file, "parse_plain", lambda *_, **__: None)
    assert with_arrow == outcome()


@pytest.mark.parametrize("target", ["v, U", '["v","u"]'])
@pytest.mark.parametrize("name", ["", "table.csv"])
def test_several_targets_are_values_and_no_inputs(tmp_path: Path, target: str, name: str) -> None:
    (tmp_path / "table.csv").write_text("u;x;v\n1;2;3,5\nNA;5;6\n")
    source = open_source(SourceOptions(str(tmp_path / name), target=target))
    inputs, targets = source.read(np.arange(2))
    assert (source.columns, inputs.tolist()) == ((("x",), "v, u"), [[2], [5]])
    np.testing.assert_array_equal(targets, [[3.5, 1], [6, np.nan]])
