"""HPCTRAIN_COMPAT changes defaults, and reaches the ranks. Without a job file, a note lists the packaged settings."""

import inspect
import json
from pathlib import Path
from types import SimpleNamespace

import pytest

from hpctrain.errors import SettingsError
from hpctrain.inference.settings import restored_job
from hpctrain.job.record import read_record, record_content
from hpctrain.launch.interpreter import Interpreter
from hpctrain.run.start.load import load_continued
from hpctrain.slurm.resources import SlurmResources
from hpctrain.slurm.script import render
from hpctrain.slurm.site import Site
from hpctrain.supervise import launch
from hpctrain.version import __version__

BATCH = SlurmResources(name="job", job="job.toml", nodes=1, ranks_per_node=2, time="1:00:00")


@pytest.fixture(autouse=True)
def table(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("rows.csv").write_text("text,label\n")
    return ["data.source=csv", "data.path=rows.csv"]


def test_defaults_are_those_of_the_release_unless_they_are_given(table, monkeypatch):
    monkeypatch.setenv("HPCTRAIN_COMPAT", "0.1")
    tuning = [*table, "model.pretrained=tiny"]
    loaded = load_continued(None, [*tuning, "task.kind=text_classification"])
    training = loaded.job.training
    assert (training.loss, training.dropout_masks, loaded.job.run.match_by_order) == (
        "cross_entropy",
        "by_sample",
        True,
    )
    assert "the meanings of version 0.1.0" in loaded.notes[0]
    assert load_continued(None, [*tuning, "task.kind=causal_lm"]).job.training.levers == []
    assert load_continued(None, ["task.factory=a:B", "privacy.noise=1"]).job.privacy.public_holdout
    assert load_continued(None, ["training.dropout_masks=auto"]).job.training.dropout_masks == "auto"
    assert load_continued(None, ["run.compat="]).job.training.dropout_masks == "auto"


@pytest.mark.parametrize("release", ["0.3", "0.3.0", __version__.rpartition(".")[0]])
def test_later_releases_are_accepted_without_the_meanings_of_earlier_ones(release, monkeypatch):
    monkeypatch.setenv("HPCTRAIN_COMPAT", release)
    job = load_continued(None, []).job
    assert (job.run.compat, job.checkpoint.canary) == (release.removesuffix(".0"), True)


@pytest.mark.parametrize("release", ["0.0.1", "0.0.2"])
def test_the_first_releases_get_the_oldest_meanings(release, monkeypatch):
    monkeypatch.setenv("HPCTRAIN_COMPAT", release)
    assert load_continued(None, []).job.run.compat == "0.1"


@pytest.mark.parametrize("value", ["0.99", "1", "0.0.3"])
def test_an_unknown_release_is_refused(value, monkeypatch):
    with pytest.raises(SettingsError, match=r"run\.compat is"):
        load_continued(None, [f"run.compat={value}"])
    monkeypatch.setenv("HPCTRAIN_COMPAT", value)
    for start in (lambda: load_continued(None, []), lambda: render(BATCH, Site())):
        with pytest.raises(SettingsError, match=f"HPCTRAIN_COMPAT='{value}'"):
            start()


def test_batch_scripts_and_containers_get_the_variable(monkeypatch):
    monkeypatch.setenv("HPCTRAIN_COMPAT", "0.1")
    assert "export HPCTRAIN_COMPAT=0.1" in map(str.strip, render(BATCH, Site()).splitlines())
    commands = []
    monkeypatch.setattr(launch.subprocess, "Popen", lambda command, **_: commands.append(command))
    program = launch.Program(["srun"], Interpreter(enter=("env", "-i")), ["train.py"], {}, is_script=True)
    launch.Launch("name", SimpleNamespace(folder=Path("files"), launch=1, memory=""), program, launch.RankPlacement(2))
    assert "HPCTRAIN_COMPAT=0.1" in " ".join(commands[0])


def test_own_data_without_a_job_file_get_a_note_on_the_packaged_settings(table):
    (note,) = load_continued(None, [*table, "model.kind=mlp", "model.dropout=0.3"]).notes
    assert "optimizer.lr=0.005" in note
    assert 'schedule.name="cosine"' in note
    assert not any(name in note for name in ("data.scale", "model.channels", "model.dropout"))
    Path("empty.toml").touch()
    assert load_continued("empty.toml", [*table, "model.kind=mlp"]).notes == ()
    assert load_continued(None, []).notes == ()


@pytest.mark.parametrize(("compat", "marks"), [("0.1", "everywhere"), ("0.2", "everywhere"), ("", "auto")])
def test_na_among_the_labels_of_a_csv_file_is_missing_as_it_was(tmp_path, compat, marks):
    (tmp_path / "a.csv").write_text("a,label\n1,NA\n")
    settings = [f"run.compat={compat}", "data.source=csv", f"data.path={tmp_path / 'a.csv'}"]
    assert load_continued(None, settings).job.data.missing_marks == marks


def test_0_2_has_none_of_the_meanings_of_0_1(table, monkeypatch):
    monkeypatch.setenv("HPCTRAIN_COMPAT", "0.2")
    loaded = load_continued(None, table)
    assert loaded.notes[0] == "run.compat=0.2 (HPCTRAIN_COMPAT=0.2): the program has the meanings of version 0.2.0"
    assert (loaded.job.run.has_old_meanings, loaded.job.run.match_by_order) == (False, False)


@pytest.mark.parametrize("compat", ["0.1", "0.2"])
def test_options_are_what_toml_makes_of_them_except_for_switches(compat, monkeypatch):
    def create(size: str, layers: list, bias: bool):
        pass

    def received(*words):
        job = load_continued(None, ["task.factory=a:B", *(f"task.options.{word}" for word in words)]).job
        return job.task.options_for(inspect.signature(create))

    assert received("size=64", "layers=64,32") == {"size": "64", "layers": (64, 32)}
    with pytest.raises(SettingsError, match=r"HPCTRAIN_COMPAT=0\.2"):
        received("layers=a-b")
    monkeypatch.setenv("HPCTRAIN_COMPAT", compat)
    assert received("size=64", "layers=a-b", "bias=False") == {"size": 64, "layers": "a-b", "bias": False}


@pytest.mark.parametrize(("in_training", "now"), [("", ""), ("", "0.2"), ("0.2", ""), ("", "0.1")])
def test_later_commands_take_other_regions_by_the_variable_or_the_record(in_training, now, monkeypatch):
    Path("a.nc").touch()
    job = load_continued(None, ["data.source=hdf5", "data.path=a.nc", f"run.compat={in_training}"]).job
    record = read_record(Path("job.json"), json.dumps(record_content(job, job)))
    monkeypatch.setenv("HPCTRAIN_COMPAT", now)
    data = restored_job(record, [], "b.nc").data
    assert (data.other_regions, data.changed) == ("accept" if in_training or now else "refuse", "refuse")
