"""New files reach a trained model as its training data did."""

from __future__ import annotations

import h5py
import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from PIL import Image

from hpctrain.collectives.group import Group
from hpctrain.comm.solo import Solo
from hpctrain.data.sources import parquet
from hpctrain.errors import InputError
from hpctrain.inference import file_columns
from hpctrain.inference.file_data import open_labelled
from hpctrain.inference.file_inputs import open_unlabelled
from hpctrain.job.settings import Job
from hpctrain.layout.mesh import Mesh
from hpctrain.layout.slabs import WHOLE
from hpctrain.train.job_data import JobData
from hpctrain.train.outputs import SampleOutputs

MESH = Mesh(dict.fromkeys(("data", "experts", "pipeline", "tensor", "domain"), 1))
A, B = np.random.default_rng(0).normal(size=(2, 12))
TABLE = pd.DataFrame({"a": A, "b[0]": B, "site": [*"BCD"] * 4, "wet": A > 0, "rock": [*"pqrs"] * 3})
PIXELS = np.random.default_rng(0).integers(0, 255, (12, 6, 5, 3), np.uint8)


class Trained:
    """The job and the preparation of a run, and the samples that its model has seen."""

    def __init__(self, path, source, kind="mlp", **data):
        job = self.job = Job(
            data={"path": str(path), "source": source, "test_fraction": 0, **data}, model={"kind": kind}
        )
        self.data = JobData(job.data, job.training, job.predicts, job.sees_images, job.draws).open_alone()
        self.saved = dict(self.data.preparation)
        self.inputs, self.targets = everything(self.data.train)

    def labelled(self, path, **data):
        return everything(self._open(open_labelled, path, data).test)

    def unlabelled(self, path, **data):
        return self._open(open_unlabelled, path, data)

    def _open(self, opener, path, data):
        job = self.job.model_copy(update={"data": self.job.data.model_copy(update=data)})
        return opener(job, self.saved, str(path), Group(Solo()), MESH)


def everything(samples):
    return samples.read(np.arange(len(samples)))


def fed(inputs, rows=None):
    rows = range(len(inputs)) if rows is None else rows
    return np.concatenate([batch.inputs for batch in inputs.batches(rows, 5, WHOLE)])


def save(frame, path):
    path.parent.mkdir(exist_ok=True)
    (frame.to_parquet if path.suffix == ".parquet" else frame.to_csv)(path, index=False)
    return path


@pytest.fixture
def run(tmp_path):
    trained = Trained(save(TABLE, tmp_path / "train.csv"), "csv", categories=["Site", "wet"])
    (tmp_path / "train.csv").unlink()
    return trained


@pytest.mark.parametrize("name", ["new.csv", "new.csv.gz", "new.parquet", "folder/a.csv", "folder/a.parquet"])
def test_columns_are_matched_by_name(run, tmp_path, name):
    rows = [1, 2, 5, 7]
    new = TABLE.iloc[rows, ::-1].assign(label="other", id=rows)
    path = tmp_path / name.partition("/")[0]
    save(new, tmp_path / name)
    np.testing.assert_equal(run.labelled(path), (run.inputs[rows], run.targets[rows]))
    for frame in (new, new.drop(columns="rock")):
        save(frame, tmp_path / name)
        inputs = run.unlabelled(path)
        np.testing.assert_array_equal(fed(inputs), run.inputs[rows])
        assert fed(inputs, range(0)).shape == (0, 7)
        assert inputs.kept(range(1, 3), ["id", "a"]) == {"id": pa.array([2, 5]), "a": pa.array(A[[2, 5]])}
        assert inputs.kept(range(0), ["id"])["id"].type == pa.int64()


@pytest.mark.parametrize("name", ["a.csv.gz", "a.parquet"])
def test_remote_files_are_read(run, name):
    fsspec = pytest.importorskip("fsspec")
    url = f"memory://new-samples/{name}"
    (TABLE.to_parquet if name == "a.parquet" else TABLE.to_csv)(url)
    np.testing.assert_equal(run.labelled(url), (run.inputs, run.targets))
    np.testing.assert_array_equal(fed(run.unlabelled(url)), run.inputs)
    fsspec.filesystem("memory").rm(url)


@pytest.mark.parametrize("gap", ["\n", ";;;;\n", " \r\n"])
def test_a_spreadsheet_with_empty_rows_and_decimal_commas(run, tmp_path, gap):
    lines = TABLE.to_csv(sep=";", decimal=",", index=False).splitlines(keepends=True)
    (tmp_path / "a.csv").write_text("".join([*lines[:5], gap, *lines[5:], gap]))
    inputs = run.unlabelled(tmp_path / "a.csv")
    empty = [4] if ";" in gap else []  # a blank line is no row
    np.testing.assert_array_equal(np.delete(fed(inputs), empty, axis=0), run.inputs)
    expected = [*A[:4], *[None] * len(empty), *A[4:]]
    assert inputs.kept(range(len(inputs)), ["a"])["a"].to_pylist() == expected
    np.testing.assert_equal(run.labelled(tmp_path / "a.csv"), (run.inputs, run.targets))


def test_ignored_columns_need_not_be_there(tmp_path):
    run = Trained(save(TABLE, tmp_path / "a.csv"), "csv", ignore=["site"])
    path = save(TABLE.drop(columns="site"), tmp_path / "a.parquet")
    np.testing.assert_equal(run.labelled(path), (run.inputs, run.targets))
    np.testing.assert_array_equal(fed(run.unlabelled(path)), run.inputs)


def test_an_older_run_does_not_guess_its_target(run, tmp_path):
    run.saved = {name: array for name, array in run.saved.items() if "_name" not in name}
    np.testing.assert_equal(run.labelled(save(TABLE, tmp_path / "a.csv")), (run.inputs, run.targets))
    path = save(TABLE.assign(guess="p"), tmp_path / "a.csv")
    with pytest.raises(InputError, match=r"set data\.target"):
        run.labelled(path)
    np.testing.assert_equal(run.labelled(path, target="rock"), (run.inputs, run.targets))


@pytest.mark.parametrize("is_old", [False, True])
def test_lists_and_partitions_of_parquet(tmp_path, is_old):
    frame = pd.DataFrame({"list": PIXELS[:, 0, 0].tolist(), "site": TABLE.site, "y": A})
    frame.to_parquet(tmp_path, partition_cols=["site"])
    run = Trained(tmp_path, "parquet", normalize_targets="standard")
    run.saved = {name: array for name, array in run.saved.items() if not (is_old and "_name" in name)}
    np.testing.assert_equal(run.labelled(tmp_path), (run.inputs, run.targets))
    inputs = run.unlabelled(tmp_path)
    np.testing.assert_array_equal(fed(inputs), run.inputs)
    kept = inputs.kept(range(12), ["y", "site"])
    assert kept["site"].to_pylist() == sorted(TABLE.site)
    columns = inputs.predictions(SampleOutputs(np.arange(12), run.targets, None))
    np.testing.assert_allclose(columns["prediction"], kept["y"], atol=1e-6)


@pytest.mark.parametrize(
    ("frame", "message"),
    [
        (TABLE.drop(columns="a"), 'has no column "a".*add or rename it'),
        (TABLE.replace("D", "E"), "line 4, column \"site\": the category 'E' did not occur"),
        (TABLE.replace("D", ""), 'line 4, column "site".*data.missing'),
        (TABLE.assign(a="x"), 'line 2, column "a": "x" is not a number; correct it'),
        (TABLE[:0], "contains no samples"),
    ],
)
def test_data_that_do_not_fit_are_refused(run, tmp_path, frame, message):
    path = save(frame, tmp_path / "a.csv")
    with pytest.raises(InputError, match=message):
        run.labelled(path)
    with pytest.raises(InputError, match=message):
        fed(run.unlabelled(path))


def test_an_unseen_class_is_refused(run, tmp_path):
    with pytest.raises(InputError, match="line 3, column \"rock\": the class 'z' did not occur"):
        run.labelled(save(TABLE.replace("q", "z"), tmp_path / "a.csv"))


def test_missing_values_are_dropped_or_imputed(run, tmp_path):
    path = save(TABLE.replace(A[3], np.nan), tmp_path / "a.csv")
    np.testing.assert_array_equal(run.labelled(path, missing="drop")[0], np.delete(run.inputs, 3, axis=0))
    run.inputs[3, 0] = 0
    np.testing.assert_array_equal(run.labelled(path, missing="impute")[0], run.inputs)
    np.testing.assert_array_equal(fed(run.unlabelled(path, missing="impute")), run.inputs)
    inputs = run.unlabelled(path, missing="drop")
    assert np.isfinite(fed(inputs)).all()
    columns = inputs.predictions(SampleOutputs(np.array([2, 3]), np.log([[1, 4, 2, 1]] * 2), None))
    assert [*columns] == ["prediction", "probability", *(f"probability_{label}" for label in "pqrs")]
    assert columns["prediction"].tolist() == ["q", None]
    assert columns["probability_r"].tolist() == [pytest.approx(0.25), None]


@pytest.mark.parametrize("missing", ["drop", "impute"])
def test_incomplete_samples_are_counted(run, tmp_path, missing):
    inputs = run.unlabelled(save(TABLE.replace([A[3], B[3], A[9]], np.nan), tmp_path / "a.csv"), missing=missing)
    fed(inputs)
    assert inputs.num_incomplete == 2


@pytest.mark.parametrize("categories", [[], ["site"]])
def test_a_file_that_does_not_show_its_decimal_mark_has_that_of_training(tmp_path, categories):
    def written(name, *costs):
        (tmp_path / name).write_text("".join(["cost;site;label\n", *(f"{cost};1;p\n{cost};1;q\n" for cost in costs)]))
        return tmp_path / name

    run = Trained(written("train.csv", "0,5", "1.686,0"), "csv", categories=categories, normalize="none")
    with pytest.raises(InputError, match=r"data\.decimal"):
        fed(run.unlabelled(written("thousands.csv", "1.686")))
    assert fed(run.unlabelled(tmp_path / "thousands.csv", decimal=","))[0, 0] == 1686
    assert fed(run.unlabelled(written("points.csv", "1.5")))[0, 0] == 1.5


def test_without_means_nothing_is_imputed(tmp_path):
    run = Trained(save(TABLE[["a", "rock"]], tmp_path / "a.csv"), "csv", normalize="none", missing="impute")
    with pytest.raises(InputError, match="no means to impute"):
        run.labelled(save(TABLE.replace(A[3], np.nan), tmp_path / "a.csv"))


@pytest.mark.parametrize(
    ("last", "expected"),
    [
        ("007", "007"),
        ("9" * 20, "9" * 20),
        ("1e3", "1e3"),
        ("a, b", "a, b"),
        ("9" * 18, 10**18 - 1),
        ("1.5", 1.5),
        ("", None),
    ],
)
def test_the_last_cell_decides_on_the_type_of_a_kept_column(run, tmp_path, monkeypatch, last, expected):
    monkeypatch.setattr(file_columns, "_CELLS_AT_ONCE", 30)
    inputs = run.unlabelled(save(TABLE.assign(id=["1"] * 11 + [last]), tmp_path / "a.csv"))
    first, rest = (inputs.kept(rows, ["id"])["id"] for rows in (range(1), range(1, 12)))
    assert first.type == rest.type
    assert rest[-1].as_py() == expected


def test_a_large_row_group_is_decoded_once(run, tmp_path, monkeypatch):
    monkeypatch.setattr(parquet, "_VALUES_AT_ONCE", 14)
    original, lengths = parquet.Parquet._batches, []

    def counted(self, file, group, columns):
        for batch in original(self, file, group, columns):
            lengths.append(len(batch))
            yield batch

    monkeypatch.setattr(parquet.Parquet, "_batches", counted)
    inputs = run.unlabelled(save(TABLE, tmp_path / "a.parquet"))
    for rows in (range(3), range(5, 7), range(9, 12)):
        np.testing.assert_array_equal(fed(inputs, rows), run.inputs[rows])
    assert lengths == [2] * 12  # numbers and words


def test_the_identity_is_that_of_the_content(run, tmp_path):
    frames = (TABLE, TABLE, TABLE.replace("C", "D"))
    first, same, other = (run.unlabelled(save(frame, tmp_path / "a.csv")).identity for frame in frames)
    assert first == same != other


@pytest.mark.parametrize("kind", ["cnn", "autoencoder"])
def test_arrays_keep_their_layout(tmp_path, kind):
    np.savez(tmp_path / "train.npz", x_train=PIXELS, y_train=np.arange(12) % 3)
    run = Trained(tmp_path / "train.npz", "npy", kind, channels="last")
    np.savez_compressed(tmp_path / "a.npz", x=PIXELS, y=np.arange(12.0) % 3, id=np.arange(12))
    np.testing.assert_equal(run.labelled(tmp_path / "a.npz"), (run.inputs, run.targets))
    assert run.unlabelled(tmp_path / "a.npz").kept(range(2, 4), ["id"])["id"].to_pylist() == [2, 3]
    np.save(tmp_path / "a.npy", PIXELS)
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file["x"] = PIXELS
    for name in ("a.npz", "a.npy", "a.h5"):
        np.testing.assert_array_equal(fed(run.unlabelled(tmp_path / name)), run.inputs)
    np.save(tmp_path / "b.npy", np.moveaxis(PIXELS, -1, 1))
    with pytest.raises(InputError, match=r"\[3, 6, 5\], but the model was trained on \[6, 5, 3\]"):
        run.unlabelled(tmp_path / "b.npy")


def test_images_are_read_in_the_colours_of_the_training(tmp_path):
    for number, name in enumerate("aabb"):
        (tmp_path / name).mkdir(exist_ok=True)
        Image.fromarray(PIXELS[number]).convert("L" if number == 2 else "RGB").save(tmp_path / name / f"{number}.png")
    run = Trained(tmp_path, "images", "cnn")
    np.testing.assert_equal(run.labelled(tmp_path), (run.inputs, run.targets))
    inputs = run.unlabelled(tmp_path / "b")
    np.testing.assert_array_equal(fed(inputs), run.inputs[2:])
    assert inputs.predictions(SampleOutputs(np.arange(2), np.eye(2), None))["file"].tolist() == ["2.png", "3.png"]


def test_without_a_path_the_validation_data_are_scored():
    run = Trained("", "digits", test_fraction=0.2)
    np.testing.assert_equal(run.labelled(""), everything(run.data.test))
    with pytest.raises(InputError, match="no validation data"):
        run.labelled("", test_fraction=0)


def test_a_gan_does_not_predict():
    with pytest.raises(InputError, match="a gan does not predict"):
        Trained("", "digits", "gan").unlabelled("a.npy")
