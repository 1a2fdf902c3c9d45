"""A table means the same as CSV and as Parquet, in training and for a trained model."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet
import pytest
from support import threads_world

from hpctrain import load_job, load_model
from hpctrain.collectives.group import Group
from hpctrain.comm.solo import Solo
from hpctrain.data.decoding import Decoding
from hpctrain.data.open import open_data
from hpctrain.data.preparation_file import from_arrays, trained_marks
from hpctrain.data.saved_preparation import SavedPreparation
from hpctrain.data.sources.marks import notes_on_replaced
from hpctrain.errors import InputError
from hpctrain.inference.file_data import open_labelled
from hpctrain.inference.file_inputs import open_unlabelled
from hpctrain.inference.validation_inputs import ValidationInputs
from hpctrain.job.record import read_record
from hpctrain.job.settings import Data, Job
from hpctrain.layout.mesh import Mesh
from hpctrain.layout.rank_group import ALONE
from hpctrain.layout.slabs import WHOLE
from hpctrain.pretrained.records import blocks_of
from hpctrain.train.outputs import SampleOutputs
from hpctrain.train.trained_model import TrainedModel

MESH = Mesh(dict.fromkeys(("data", "experts", "pipeline", "tensor", "domain"), 1))
WORDS = ["None", "NA", "null", "nan", "N/A", "?", "7", "007", "true", "False", "a, b", 'say "x"', "é", "-", "#1"]
KINDS = ("csv", "parquet")


class Run:
    """What training makes of a table, and what later commands make of others."""

    def __init__(self, path, size=1, saved=None, **settings):
        source = "parquet" if "parquet" in path.name else "csv"
        self.settings = {"source": source, "path": str(path), "test_fraction": 0, "normalize": "none", **settings}
        data = Data(**self.settings)

        def on_rank(comm):
            return open_data(data, dtype="f8", rank=comm.rank, size=size, gather=comm.gather_objects, saved=saved)

        self.data = threads_world.run(size, on_rank)[0]
        self.saved = dict(self.data.preparation)
        self.features, self.classes = (self.saved[name].tolist() for name in ("features", "classes"))
        self.notes = "\n".join(self.data.report)

    @property
    def samples(self):
        return everything(self.data.train)

    def evaluate(self, path, **settings):
        return open_labelled(self._job(settings), self.saved, str(path), Group(Solo()), MESH)

    def open(self, path, **settings):
        return open_unlabelled(self._job(settings), self.saved, str(path), Group(Solo()), MESH)

    def predict(self, path, **settings):
        """The inputs of the model for each row; None where the prediction is null."""
        inputs = self.open(path, **settings)
        fed = np.concatenate([batch.inputs for batch in inputs.batches(range(len(inputs)), 7, WHOLE)])
        outputs = SampleOutputs(np.arange(len(fed)), np.zeros((len(fed), int(self.saved["num_outputs"]))), None)
        is_null = np.ma.getmaskarray(inputs.predictions(outputs)["prediction"]).ravel()
        self.replaced = "\n".join(notes_on_replaced(inputs.replaced))
        return [None if null else row for row, null in zip(fed.tolist(), is_null, strict=True)]

    def in_python(self, table, ignores_unseen=False):
        shapes = (len(self.features),), ()
        marks = trained_marks(Data(**self.settings), self.saved).setting
        kinds = False, None, False, False, marks, ignores_unseen
        model = TrainedModel(None, 0, (*self.features,), from_arrays(self.saved), np.asarray, False, *shapes, *kinds)
        return model.outputs(table).tolist()

    def as_released(self):
        """Without the entries that earlier releases did not save."""
        del self.saved["missing_marks"], self.saved["column_names"]
        self.settings.pop("missing_marks", None)
        return self

    def _job(self, settings):
        return Job(data=self.settings | settings, model={"kind": "mlp"}, training={"dtype": "float64"})


def everything(samples):
    return [part.tolist() for part in samples.read(np.arange(len(samples)))]


@pytest.fixture
def write(tmp_path):
    def write(text, name="a.csv"):
        (tmp_path / name).write_text(text)
        return tmp_path / name

    return write


def save(table, path, writer="pandas", num_files=1):
    """`table` has lists with None for empty cells."""
    length = len(next(iter(table.values())))
    if num_files > 1:
        path.mkdir()
        for number, rows in enumerate(np.array_split(np.arange(length), num_files)):
            part = {name: [cells[row] for row in rows] for name, cells in table.items()}
            save(part, path / f"part-{number}{path.suffix}", writer)
    elif writer == "pandas":
        getattr(pd.DataFrame(table), f"to_{path.suffix[1:]}")(path, index=False)
    elif path.suffix == ".csv":
        pyarrow.csv.write_csv(pa.table(table), path)
    else:
        pyarrow.parquet.write_table(pa.table(table), path, row_group_size=5)
    return path


def random_table(random):
    length = int(random.integers(12, 40))

    def words():
        vocabulary = ["Brick", *random.choice(WORDS, random.integers(1, 5), replace=False).tolist()]
        return random.choice(vocabulary, length).tolist()

    def numbers():
        return (random.integers(-99, 99, length) + 0.25).tolist()

    num_numbers, num_words = [(1, 0), (0, 1), (2, 1), (1, 3), (3, 0), (0, 2)][random.integers(6)]
    table = {f"x{number}": numbers() for number in range(num_numbers)}
    table |= {f"word{number}": words() for number in range(num_words)}
    table["label"] = words() if random.random() < 0.75 else numbers()
    empty_rows = random.random(length) < random.choice([0, 0.2])
    for cells in table.values():
        first = "Brick" if isinstance(cells[0], str) else cells[0]
        for row in np.flatnonzero(empty_rows | (random.random(length) < random.choice([0, 0.2]))):
            cells[row] = None
        cells[length // 2] = first  # a complete row, with a word that is nothing else
    if random.random() < 0.2:
        table["word_empty"] = [None] * length
    return {name: table[name] for name in random.permutation([*table]).tolist()}


@pytest.mark.parametrize("seed", [*range(40), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(40, 160))])
def test_random_tables_mean_the_same_in_both_formats(tmp_path, seed):
    random = np.random.default_rng(seed)
    table = random_table(random)
    writer, num_files = random.choice(["pandas", "pyarrow"]), random.choice([1, 1, 3])
    unlabelled = {name: cells for name, cells in table.items() if name != "label"}
    categories = [name for name in table if name.startswith("word")]
    numeric = [name for name in table if name.startswith("x")]
    settings = {"categories": categories, "missing": str(random.choice(["drop", "impute"]))}
    paths = [save(table, tmp_path / f"a.{kind}", writer, num_files) for kind in KINDS]
    new_paths = [save(unlabelled, tmp_path / f"new.{kind}", writer, num_files) for kind in KINDS]
    runs = [Run(path, **settings) for path in paths]

    rows = [dict(zip(table, cells, strict=True)) for cells in zip(*table.values(), strict=True)]
    is_complete = [all(row[name] is not None for name in numeric) for row in rows]
    kept = [
        row
        for row, complete in zip(rows, is_complete, strict=True)
        if row["label"] is not None and (complete or settings["missing"] == "impute")
    ]
    labels = [row["label"] for row in kept]
    for run in runs:
        assert run.classes == (sorted({*labels}) if "Brick" in labels else [])
        assert [run.classes[target] if run.classes else target[0] for target in run.samples[1]] == labels
    assert runs[1].features == runs[0].features
    assert runs[0].samples == runs[1].samples

    for run in runs:
        for path in paths:
            if "drops all samples" in run.notes:
                with pytest.raises(InputError, match=r"the class .* did not occur"):
                    run.evaluate(path)
            else:
                assert everything(run.evaluate(path).test) == run.samples
        from_csv, from_parquet = (run.predict(path, missing="drop") for path in new_paths)
        assert from_csv == from_parquet
        assert len(from_csv) == len(rows)
        has_prediction = [inputs is not None for inputs in from_csv]
        assert has_prediction == [
            complete and all(f"{name}={row[name] or ''}" in run.features for name in categories)
            for row, complete in zip(rows, is_complete, strict=True)
        ]
        frame = pd.DataFrame(unlabelled)[has_prediction]
        assert run.in_python(frame) == [inputs for inputs in from_csv if inputs is not None]


@pytest.mark.parametrize(("size", "partition"), [(1, "auto"), (3, "auto"), (3, "batch")])
def test_marks_are_missing_among_numbers_and_words_among_words(write, size, partition):
    text = "a,b,veneer,label\n" + "NA,1,None,None\n" * 300 + "1,NA,NA,Mild\n2,?,,nan\n3,4,Brick,\n"
    run = Run(write(text), size, categories=["veneer"], missing="impute", partition=partition)
    assert run.classes == ["Mild", "None", "nan"]
    assert run.features == ["a", "b", "veneer=", "veneer=Brick", "veneer=NA", "veneer=None"]
    assert '"NA" is taken for a missing value (data.missing_marks) in 301 cells of "a" (300), "b" (1)' in run.notes
    assert '"?" is taken for a missing value (data.missing_marks) in 1 cell of "b" (1)' in run.notes
    assert run.notes.count("is taken for") == 2
    run.predict(write(text))
    assert run.replaced.count("\n") == 1
    assert 'in 301 cells of "a" (300), "b" (1)' in run.replaced


@pytest.mark.parametrize("labels", ["1,2", "0.5,1.5", "TRUE,FALSE"])
@pytest.mark.parametrize("size", [1, 3])
def test_a_mark_among_numeric_targets_is_missing(write, labels, size):
    path = write("a,label\n" + "".join(f"1,{label}\n" for label in ["None", "None", *labels.split(",")]))
    run = Run(path, size, missing="drop")
    assert len(run.data.train) == 2
    for notes in (run.notes, "\n".join(run.evaluate(path).report)):
        assert '"None" is taken for a missing value (data.missing_marks) in 2 cells of "label" (2)' in notes


@pytest.mark.parametrize(("delimiter", "end"), [(",", "\n"), (";", "\r\n"), ("\t", "\n")])
def test_a_bare_na_among_quoted_words_is_missing_for_every_reader(write, delimiter, end):
    lines = [
        '"a"|"note"|"site"|"label"',
        '1|"x|""NA""|NA"|NA|"NA"',
        '2|NA|"NA"|"ill"',
        '3|"y"|"FR"|NA',
        '4|"z"|NULL|"ill"',
    ]
    path = write("".join(line.replace("|", delimiter) + end for line in lines))
    settings = {"categories": ["site"], "ignore": ["note"], "missing": "drop"}
    run = Run(path, 2, **settings)
    assert (run.features, run.classes) == (["a", "site=", "site=FR", "site=NA"], ["NA", "ill"])
    assert '"NA" is taken for a missing value (data.missing_marks) in 2 cells of "label" (1), "site" (1)' in run.notes
    expected = [[1, 1, 0, 0], [2, 0, 0, 1], [3, 0, 1, 0], [4, 1, 0, 0]]
    assert everything(run.evaluate(path).test) == [[*expected[:2], expected[3]], [0, 1, 1]]
    assert run.predict(path) == expected
    assert run.open(path).kept(range(4), ["site"])["site"].to_pylist() == [None, "NA", "FR", None]
    (block,) = blocks_of("csv", [path], by_line=True)
    words = [(record.content["site"], record.content["label"]) for record in block]
    assert words == [(None, "NA"), ("NA", "ill"), ("FR", None), (None, "ill")]

    record = read_record(Path("job.json"), json.dumps({"data": {"source": "csv", "missing_marks": "auto"}}))
    older = Run(path, earlier_readers=record.settings["data.earlier_readers"], **settings)
    assert older.samples == [[[1, 0, 1, 0], [2, 0, 1, 0], [3, 1, 0, 0], [4, 0, 0, 1]], [0, 1, 0, 1]]
    assert older.predict(path) == older.samples[0]
    (block,) = blocks_of("csv", [path], by_line=True, legacy_files=True)
    assert [record.content["site"] for record in block] == ["NA", "NA", "FR", "NULL"]


@pytest.mark.parametrize(
    ("text", "first_site"),
    [
        ('a,site\n1,NA\n2,"Paris, FR"\n', "NA"),  # pandas quotes only what it must
        ('"a","site"\n1,NA\n2,FR\n', "NA"),
        ('a,site,name\n1,NA,"Ann"\n', "NA"),
        ('a,site\n1,NA\n2,"FR"\n', None),
        ('"a","site"\n1,NA\n', None),
        ('"a","site","day"\n1,NA,2020-01-01\n2,"Paris, FR",2020-01-02\n', None),
        ("a,site\n" + "1,NA\n" * 300 + '2,"FR"\n', None),
    ],
    ids=range(7),
)
def test_only_quotes_that_are_not_needed_make_a_bare_na_missing(write, text, first_site):
    inputs = Run(write("a,label\n1,p\n2,q\n", "train.csv")).open(write(text))
    assert inputs.kept(range(1), ["site"])["site"].to_pylist() == [first_site]


def test_an_empty_list_makes_none_a_class_among_numbers(write):
    path = write("a,label\n1,None\n2,1\n3,2\n")
    run = Run(path, missing_marks=[])
    assert run.classes == ["1", "2", "None"]
    assert everything(run.evaluate(path).test) == run.samples


@pytest.mark.parametrize("kind", KINDS)
def test_listed_marks_are_missing_in_every_column(tmp_path, kind, capsys):
    table = {"a": [1.5, -999, 2.5, 3.5], "site": ["x", "None", "?", "x"], "id": [1, 2, -999, 4], "label": [*"pqq?"]}
    path = save(table, tmp_path / f"a.{kind}")
    marks = load_job(None, ["data.source=csv", f"data.path={path}", "data.missing_marks=[?,-999]"]).data.missing_marks
    run = Run(path, categories=["site"], ignore=["id"], missing="impute", missing_marks=marks)
    assert (run.features, run.classes) == (["a", "site=", "site=None", "site=x"], ["p", "q"])
    expected = [[1.5, 0, 0, 1], [2, 0, 1, 0], [2.5, 1, 0, 0], [3.5, 0, 0, 1]]
    assert run.samples[0] == expected[:3]
    assert '"?" is taken for a missing value (data.missing_marks) in 2 cells of "label" (1), "site" (1)' in run.notes
    assert '"-999" is taken for a missing value (data.missing_marks) in 1 cell of "a" (1)' in run.notes
    assert run.predict(path) == run.in_python(table) == expected
    assert '"?" is taken for a missing value' in capsys.readouterr().err
    inputs = run.open(path)
    kept = inputs.kept(range(4), ["id", "site"])
    assert (kept["id"].to_pylist(), kept["site"].to_pylist()) == ([1, 2, None, 4], ["x", "None", None, "x"])
    assert 'in 1 cell of "id" (1)' in str(notes_on_replaced(inputs.replaced))


def test_a_listed_word_may_stand_among_numbers(write):
    run = Run(write("a;label\n-;1,5\n2,5;-\n3,5;2,5\n"), missing="drop", missing_marks=["-"])
    assert run.samples == [[[3.5]], [[2.5]]]


def test_a_kept_column_without_numbers_keeps_its_words(write):
    inputs = Run(write("a,label\n1,p\n2,q\n")).open(write("a,country,n\n1,NA,NA\n2,NA,5\n"))
    kept = inputs.kept(range(2), ["country", "n"])
    assert (kept["country"].to_pylist(), kept["n"].to_pylist()) == (["NA", "NA"], [None, 5])


def test_an_empty_cell_and_a_word_do_not_pass_for_each_other(write):
    run = Run(write("a,site,label\n1,None,None\n2,x,Mild\n"), categories=["site"])
    new = write("a,site,label\n1,,Mild\n2,x,\n3,x,None\n")
    assert everything(run.evaluate(new, missing="drop").test) == [[[3, 0, 1]], [1]]
    run = Run(write("a,site,label\n1,,p\n2,x,q\n"), categories=["site"])
    with pytest.raises(InputError, match=r"the category 'NA' did not occur .*data\.missing_marks"):
        run.predict(write("a,site\n1,NA\n"))
    with pytest.raises(InputError, match="'NA' did not occur"):
        run.in_python({"a": [1], "site": ["NA"]})
    assert run.predict(write("a,site\n1,NA\n"), missing_marks=["NA"]) == [[1, 1, 0]]


def test_words_that_pandas_has_turned_into_nan(write, capsys):
    path = write("a,site,label\n1,None,p\n2,x,q\n")
    run = Run(path, categories=["site"])
    assert run.in_python(pd.read_csv(path)) == run.samples[0]
    assert "NaN is taken for the category 'None'" in capsys.readouterr().err
    path = write("a,site,label\n1,None,p\n2,NA,q\n")
    with pytest.raises(InputError, match=r"may be 'NA' or 'None'.*keep_default_na=False"):
        Run(path, categories=["site"]).in_python(pd.read_csv(path))


def test_a_run_of_an_earlier_release_keeps_its_encoding(tmp_path):
    table = {"a": [1.5, 2.5, 3.5, 4.5], "site": ["None", "NA", "x", "x"], "label": ["p", "q", "None", "p"]}
    paths = [save(table, tmp_path / f"a.{kind}") for kind in KINDS]
    settings = {"categories": ["site"], "missing": "drop"}
    record = read_record(Path("job.json"), json.dumps({"format": 1, "data": {"source": "csv", "split": "time"}}))
    assert (record.settings["data.missing_marks"], record.settings["data.digits_as_dates"]) == ("everywhere", False)
    run = Run(paths[0], missing_marks="everywhere", **settings).as_released()
    assert (run.features, run.classes) == (["a", "site=", "site=x"], ["p", "q"])
    for path in paths:
        assert everything(run.evaluate(path).test) == run.samples
        assert '"None" is taken for a missing value' in str(run.evaluate(path).report)
        assert run.predict(path) == run.in_python(table) == [[1.5, 1, 0], [2.5, 1, 0], [3.5, 0, 1], [4.5, 0, 1]]
    resumed = run
    for is_resumed in (True, True, False):  # also without its job.json, a second time, and as initial weights
        resumed = Run(paths[0], saved=SavedPreparation(resumed.saved, {}, is_resumed), **settings)
        assert resumed.samples == run.samples
    run = Run(paths[1], **settings).as_released()
    assert run.classes == ["None", "p", "q"]
    assert everything(run.evaluate(paths[0]).test) == run.samples


@pytest.mark.parametrize("name", ["a.csv", "a.parquet", "a.npz"])
def test_a_class_whose_samples_are_all_dropped_is_named(tmp_path, name):
    table = {"x": [1.5, None, None, 2.5], "label": [1, 7, 1, 2]}
    if name == "a.npz":
        np.savez(tmp_path / name, x=np.array(table["x"], float), label=table["label"])
        run = Run(tmp_path / name, 2, source="npy", missing="drop")
    else:
        run = Run(save(table, tmp_path / name), 2, missing="drop")
    assert 'data.missing drops all samples of 1 class label: "7"' in run.notes


def test_a_class_without_a_training_sample_is_named(write):
    run = Run(write("a,label\n1,p\n2,q\n"), test_path=str(write("a,label\n1,z\n", "b.csv")))
    assert 'only test samples have the class "z"' in run.notes


@pytest.mark.parametrize("writer", ["pandas", "pyarrow"])
@pytest.mark.parametrize("kind", KINDS)
def test_an_empty_row_is_no_sample_and_keeps_its_place_in_predictions(tmp_path, kind, writer):
    table = {"a": [None, 1.5, None, 2.5], "b": [None, 3.5, None, 4.5], "label": [None, "p", "", "q"]}
    path = save(table, tmp_path / f"a.{kind}", writer)
    run = Run(path)
    assert run.samples == everything(run.evaluate(path).test) == [[[1.5, 3.5], [2.5, 4.5]], [0, 1]]
    for missing in ("refuse", "drop"):
        assert run.predict(path, missing=missing) == [None, [1.5, 3.5], None, [2.5, 4.5]]
    with pytest.raises(InputError, match=r'(line 2|row 0 \(from 0\)), column "a": a value is missing'):
        run.predict(save(table | {"id": [1, 2, 3, 4]}, path, writer))


@pytest.mark.parametrize("num_files", [1, 3])
@pytest.mark.parametrize("kind", KINDS)
def test_empty_rows_shift_neither_later_files_nor_held_out_rows(tmp_path, kind, num_files):
    numbers = [None if row in (0, 3, 4, 7) else row + 0.5 for row in range(12)]
    path = save({"a": numbers, "label": numbers}, tmp_path / f"a.{kind}", num_files=num_files)
    run = Run(path, test_fraction=0.5)
    assert run.predict(path) == [number and [number] for number in numbers]
    held_out = ValidationInputs(run.evaluate(""), Decoding.of(run.saved, "mse", False), str(path), (), ALONE).origin(
        range(4)
    )
    assert [numbers[row] for row in held_out["row"].to_pylist()] == np.ravel(held_out["target"].to_pylist()).tolist()


@pytest.mark.parametrize("header", ["a,b,label", "a,b,label,,,", ""])
@pytest.mark.parametrize("end", [",", ",,", ", ,,"])
def test_separators_at_the_ends_of_lines_are_padding(write, header, end):
    header = header[: len("a,b,label") + end.count(",")]
    run = Run(write(f"{header}\n1.5,2,0{end}\n3.5,4,1{end}\n"))
    assert run.samples == [[[1.5, 2], [3.5, 4]], [0, 1]]


def test_columns_without_name_and_values_are_left_out(write):
    assert Run(write(",,a,,label\n,,1.5,,0\n,,2.5,,1\n")).features == ["a"]
    late = write("a,,label\n" + "1.5,,0\n" * 300 + "2.5,7,1\n")
    assert Run(late, missing="impute").features == ["a", "Unnamed: 1"]
    assert Run(write("a,label,,\n1.5,0,,\n2.5,1,,\n"), ignore=["Unnamed: 2"]).features == ["a"]


def test_a_first_sample_without_numbers_is_no_line_of_units(write):
    assert len(Run(write("a,label\n,rare\n1.5,p\n2.5,q\n"), missing="impute").data.train) == 3


def test_sodium_is_the_name_of_a_column(write):
    assert Run(write("RI,Na,Mg,label\n1.5,13.5,4.5,p\n1.25,13.75,3.5,q\n")).features == ["RI", "Na", "Mg"]


@pytest.mark.parametrize("is_released", [False, True])
def test_columns_without_a_header_are_aligned_by_their_number(write, is_released):
    run = Run(write("0.5,1.5,2.5,7\n1.5,3.5,4.5,8\n"), target="0", ignore=["3"])
    if is_released:
        run.as_released()
    for text in ("9.5,1.5,2.5,7\n", ",1.5,2.5,7\n", "9.5,1.5,2.5,7,,\n", "1.5,2.5,7\n", "1.5,2.5\n"):
        assert run.predict(write(text * 2)) == [[1.5, 2.5]] * 2
    assert "taken for those of the training data: 1, 2, 3" in str(run.open(write("1.5,2.5,7\n")).data.report)
    for text, message in (("1.5\n", "1 columns, but"), ("1,2,3,4,9\n", "5 columns, but"), ("1.5,2.5,7,\n", "may have")):
        with pytest.raises(InputError, match=message):
            run.predict(write(text))
    with_header = write("p,q,id\n1.5,2.5,7\n")
    with pytest.raises(InputError, match=r"data\.header=false data\.skip_lines=1"):
        run.predict(with_header)
    assert run.predict(with_header, header=False, skip_lines=1) == [[1.5, 2.5]]


@pytest.mark.parametrize("kind", KINDS)
def test_a_file_without_a_header_has_the_columns_of_training(tmp_path, write, kind):
    table = {"label": ["p", "q"], "a": [1.5, 2.5], "site": ["x", "y"]}
    run = Run(save(table, tmp_path / f"train.{kind}"), categories=["site"])
    assert everything(run.evaluate(write("p,1.5,x\nq,2.5,y\n")).test) == run.samples
    assert run.predict(write("1.5,x\n2.5,y\n")) == run.samples[0]
    with pytest.raises(InputError, match=r"2 columns, but the training data have 3 \(label, a, site\)"):
        run.evaluate(write("1.5,x\n2.5,y\n"))
    with pytest.raises(InputError, match='has no column "a"'):
        run.predict(write("A1,site\n1.5,x\n"))


def test_a_note_says_if_no_column_is_taken_for_the_target(write):
    run = Run(write("7,0.5,1.5,2.5\n8,1.5,3.5,4.5\n"), ignore=["0"])
    assert "training data: 0, 1, 2, without the target (3)" in str(run.open(write("0.5,1.5,2.5\n")).data.report)


def test_words_that_only_spaces_tell_apart_need_parquet(tmp_path):
    table = {"a": [1.5, 2.5], "site": ["x", "x "], "label": ["p", "q"]}
    run = Run(save(table, tmp_path / "train.parquet"), categories=["site"])
    assert run.predict(tmp_path / "train.parquet") == run.samples[0]
    with pytest.raises(InputError, match="tells 'x' from 'x ' in the column"):
        run.predict(save(table, tmp_path / "new.csv"))


def test_test_data_may_lack_the_header(write):
    run = Run(write("label,a\np,1.5\nq,2.5\n"), test_path=str(write("q,3.5\nq,4.5\n", "b.csv")))
    assert everything(run.data.test) == [[[3.5], [4.5]], [1, 1]]


@pytest.mark.parametrize("kind", KINDS)
def test_all_columns_of_words_are_named_at_once(tmp_path, kind):
    table = {"a": [1.5] * 301, "zone": ["x"] * 301, "pool's": [None] * 300 + ["y"], "street": ["z"] * 301}
    path = save(table | {"wet": [True] * 301, "label": [0, 1] * 150 + [0]}, tmp_path / f"a.{kind}")
    with pytest.raises(InputError, match="For all columns of words, set") as error:
        Run(path, categories=["street"])
    pasted = shlex.split(str(error.value).rpartition(", set ")[2])
    categories = load_job(None, [f"data.source={kind}", f"data.path={path}", *pasted]).data.categories
    assert categories == ["street", "zone", "pool's"]
    assert Run(path, categories=categories).features[:2] == ["a", "wet"]


@pytest.mark.parametrize("kind", KINDS)
def test_unseen_categories_can_be_ignored(tmp_path, write, kind):
    run = Run(write("a,site,label\n1,x,p\n2,y,q\n"), categories=["site"])
    table = {"a": [1, 2, 3, 4], "site": ["z", "y", "z", "w"], "label": [*"pppp"]}
    path = save(table, tmp_path / f"new.{kind}")
    with pytest.raises(InputError, match=r"data\.unseen_categories=ignore"):
        run.predict(path)
    expected = [[1, 0, 0], [2, 0, 1], [3, 0, 0], [4, 0, 0]]
    scored = run.evaluate(path, unseen_categories="ignore")
    assert run.predict(path, unseen_categories="ignore") == expected
    assert everything(scored.test)[0] == run.in_python(table, ignores_unseen=True) == expected
    for notes in (run.replaced, "\n".join(scored.report)):
        assert '"site" has unseen categories in 3 cells' in notes
        assert '"z" (2), "w" (1)' in notes


def test_a_group_may_be_called_na(write):
    settings = {"split": "group", "split_column": "site", "test_fraction": 0.5}
    assert len(Run(write("a,site,label\n1,NA,p\n2,EU,q\n"), **settings).data.test) == 1
    with pytest.raises(InputError, match=r'line 3: "site" .* is missing'):
        Run(write("a,site,label\n1,5,p\n2,NA,q\n"), **settings)


@pytest.mark.slow
def test_the_commands_take_the_settings_and_print_the_notes(tmp_path, write):
    def hpctrain(command):
        words = [sys.executable, "-m", "hpctrain", *command.split()]
        return subprocess.run(words, cwd=tmp_path, text=True, capture_output=True, check=True).stdout

    write("a,site,label\n" + "1,None,None\n2,x,Mild\n" * 10)
    write("a,site,id\n1,None,1\n,,\n-999,x,3\n2,new,4\n", "new.csv")
    job = "model.kind=mlp model.engine=numpy run.curves=false training.epochs=30 optimizer.lr=0.01 run.dir=run"
    hpctrain(f"train data.source=csv data.path=a.csv data.categories=[site] {job}")
    settings = "data.missing=drop data.missing_marks=[-999] data.unseen_categories=ignore"
    output = hpctrain(f"predict run --data new.csv --out out --keep id {settings}")
    assert 'note: "-999" is taken for a missing value' in output
    assert 'note: "site" has unseen categories in 1 cell' in output
    predictions = pyarrow.parquet.read_table(tmp_path / "out").to_pydict()
    assert (predictions["prediction"][:3], predictions["id"]) == (["None", None, None], [1, None, 3, 4])
    assert load_model(tmp_path / "run").predict({"a": [1], "site": ["None"]}).tolist() == ["None"]
