"""What a start says about packaged settings, and about the settings that a stored run has lost."""

import json
import shutil
from pathlib import Path

import pytest

from hpctrain.errors import SettingsError
from hpctrain.job.help import train_help
from hpctrain.launch.environment import notes_on_compat
from hpctrain.migrations.job import MIXED_ROWS
from hpctrain.run.start.load import load_continued

RESUME = ["run.dir=run", "run.resume=auto"]


def stored_run(commands, **tables):
    """A run whose record has format 1, with these further settings by section."""
    assert commands.run(["run.dir=run", "training.max_steps=2"]).code == 0
    record = {**json.loads(Path("run/job.json").read_text()), "format": 1}
    record["data"] |= dict.fromkeys(("legacy_files", "legacy_reading", "legacy_partition"), False)
    for section, table in tables.items():
        record[section] |= table
    Path("run/job.json").write_text(json.dumps(record))


def test_own_data_without_a_job_file_get_a_note_on_the_packaged_settings(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("rows.csv").write_text("text,label\n")
    table = ["data.source=csv", "data.path=rows.csv"]
    (note,) = load_continued(None, [*table, "model.kind=mlp", "model.dropout=0.3"]).notes
    assert "optimizer.lr=0.005" in note
    assert 'schedule.name="cosine"' in note
    assert not any(name in note for name in ("data.scale", "model.channels", "model.dropout"))
    Path("empty.toml").touch()
    assert load_continued("empty.toml", [*table, "model.kind=mlp"]).notes == ()
    assert load_continued(None, []).notes == ()


def test_a_run_that_loses_its_ranges_of_rows_says_so_once(commands):
    stored_run(commands, data={"legacy_partition": True})
    assert MIXED_ROWS in load_continued(None, RESUME).notes
    assert MIXED_ROWS not in load_continued(None, [*RESUME, "data.partition=range"]).notes
    assert "data.partition=range" in commands.run([*RESUME, "training.max_steps=4"]).output
    assert MIXED_ROWS not in load_continued(None, RESUME).notes


@pytest.mark.parametrize(("compat", "words"), [("0.1", "torchmetrics"), ("0.2", "as dates"), ("0.3", ""), ("", "")])
def test_a_run_with_the_meanings_of_0_1_or_0_2_says_how_it_differs(commands, compat, words):
    stored_run(commands, run={"compat": compat})
    notes = [note for note in load_continued(None, RESUME).notes if "run.compat" in note]
    assert [words in note for note in notes] == ([True] if words else [])


def test_a_stored_run_keeps_its_readers_through_every_resume(commands):
    stored_run(commands, data={"legacy_files": True})
    for steps in (4, 6):
        assert commands.run([*RESUME, f"training.max_steps={steps}"]).code == 0
        assert json.loads(Path("run/job.json").read_text())["data"]["earlier_readers"] == ["files", "unchecked"]


def test_a_new_run_has_no_earlier_readers_and_cannot_ask_for_them(commands):
    assert commands.run(["run.dir=run", "training.max_steps=2"]).code == 0
    for text in (Path("run/job.json").read_text(), train_help()):
        assert not any(word in text for word in ("legacy", "earlier_readers", '"compat"'))
    with pytest.raises(SettingsError, match="omit it in a new run"):
        load_continued("job.toml", ["data.earlier_readers=[files]"])
    with pytest.raises(SettingsError, match=r"unknown setting data\.legacy_files") as refusal:
        load_continued("job.toml", ["data.legacy_files=true"])
    assert "earlier_readers" not in str(refusal.value)


def test_the_removed_variable_gets_a_note():
    assert "no longer has an effect" in notes_on_compat({"HPCTRAIN_COMPAT": "0.1"})[0]
    assert not notes_on_compat({"HPCTRAIN_COMPAT": ""})


def test_a_checkpoint_without_its_run_may_name_its_readers(commands):
    stored_run(commands, data={"legacy_files": True})
    shutil.copytree("run/checkpoints/step-00000002", "alone")
    loaded = load_continued("job.toml", ["run.dir=other", "run.resume=alone", "data.earlier_readers=[files]"])
    assert loaded.job.data.earlier_readers == ["files"]
