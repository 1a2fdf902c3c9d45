"""A job records its survey of the data with its first step, and its resume uses the record on another mesh."""

import gzip
import json
import os

import numpy as np
import pytest

from hpctrain import key
from hpctrain.data import look_through
from hpctrain.errors import DataError
from hpctrain.run.start.load import load_continued
from hpctrain.train import fit
from hpctrain.train.run import run_job, run_of

X = np.random.default_rng(0).normal(size=(600, 64))
JOB = ("data.source=npy", "model.kind=mlp", "model.engine=numpy", "model.hidden=[8]", "run.curves=false")


def once(work):
    fit.joined_world().comm.idle_barrier()
    return fit.joined_world().ranks.once(work)


def start(folder, steps, *settings):
    """Returns whether the record was used."""
    world = fit.joined_world()
    given = [*JOB, f"data.path={folder}/a.npz", f"run.dir={folder}/run", f"training.max_steps={steps}", *settings]
    loaded = once(lambda: load_continued(None, [*given, "run.progress=none", "run.resume=auto"], world.group.size))
    run_job(run_of(loaded.job, world), loaded)
    return "count as unchanged" in once((folder / "run/run.json").read_text)


@pytest.mark.slow
@pytest.mark.parametrize("is_encrypted", [pytest.param(False, marks=pytest.mark.slow), True])
def test_the_record_follows_the_run(tmp_path, monkeypatch, is_encrypted):
    folder = once(lambda: tmp_path)
    record, settings = folder / "run/survey.json.gz", []
    if is_encrypted:
        once(lambda: key.main(["new", f"{folder}/key"]))
        settings = [f"checkpoint.key_file={folder}/key"]
    once(lambda: np.savez(folder / "a.npz", x=X, y=np.arange(600) % 3))
    assert not start(folder, 1, f"parallel.tensor={fit.joined_world().group.size}", *settings)
    assert record.read_bytes().startswith(b"hpctrain enc" if is_encrypted else b"\x1f\x8b")
    if not is_encrypted:
        assert json.loads(gzip.decompress(record.read_bytes()))["format"] == 1
    with monkeypatch.context() as patch:
        patch.setattr(look_through, "_survey", lambda *_: pytest.fail("the data are surveyed"))
        assert start(folder, 2, "parallel.tensor=1", *settings)

    for step, lose in (
        (3, record.unlink),
        (5, lambda: record.write_bytes(b"?")),
        (7, lambda: os.utime(folder / "a.npz")),
    ):
        once(lose)
        assert not start(folder, step, *settings)
        assert start(folder, step + 1, *settings)

    before = once(record.read_bytes)
    once(lambda: np.savez(folder / "a.npz", x=np.where(X[5, 5] == X, 9, X), y=np.arange(600) % 3))
    with pytest.raises(DataError, match="the training data have changed: mean and deviation"):
        start(folder, 9, *settings)
    assert once(record.read_bytes) == before
    assert not start(folder, 9, "data.changed=accept", *settings)
    assert start(folder, 10, *settings)


def test_edited_labels_are_refused_also_where_the_record_cannot_be_written(tmp_path):
    folder = once(lambda: tmp_path)
    record, labels = folder / "run/survey.json.gz", np.arange(600) % 3
    once(lambda: np.savez(folder / "a.npz", x=X, y=labels))
    start(folder, 1)
    once(record.unlink)
    once(record.mkdir)
    assert not start(folder, 2)
    labels[[5, 6]] = labels[[6, 5]]
    once(lambda: np.savez(folder / "a.npz", x=X, y=labels))
    with pytest.raises(DataError, match="the training data have changed: some targets differ"):
        start(folder, 3)
    start(folder, 3, "data.changed=accept")
    assert "the data have changed since step 2: some targets" in once((folder / "run/run.json").read_text)
