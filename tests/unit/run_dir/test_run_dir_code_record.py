"""The record of a launch's code, and its comparison with the files."""

import json
import sys
import time
from pathlib import Path

import pytest

from hpctrain.run_dir.code_record import CodeRecord, code_on_disk, recorded_code
from hpctrain.run_dir.run_dir import RunDir

STORED = Path(__file__).with_name("code.json")


@pytest.fixture
def project(tmp_path, monkeypatch):
    """The files of the stored record."""
    (tmp_path / "project/nets").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "project")
    Path("nets/small.py").write_text("WIDTH = 8\n")
    Path("config.yaml").write_text("rate: 0.1\n")
    return tmp_path / "project"


def edited(record, program=None):
    return code_on_disk([record], program).edited_since(record)


def test_a_record_of_format_1_names_edited_files(project):
    record = recorded_code(RunDir(project / "run"), json.loads(STORED.read_text()))
    assert edited(record) == []
    Path("nets/small.py").write_text("WIDTH = 9\n")
    Path("config.yaml").write_text("rate: 0.2\n")
    assert edited(record) == ["config.yaml", "nets/small.py"]


def test_comments_and_layout_are_no_edit(project):
    record = CodeRecord()
    record.add("nets.small", project / "nets/small.py", b"WIDTH = 8\n")
    Path("nets/small.py").write_text('"""A small net."""\n\nWIDTH=8  # enough\n')
    assert edited(record) == []


def test_modules_are_found_after_a_move_and_from_another_folder(project, monkeypatch):
    record = recorded_code(RunDir(project / "run"), json.loads(STORED.read_text()))
    monkeypatch.chdir(project.parent)
    moved = project.rename("moved")
    (moved / "nets/small.py").write_text("WIDTH = 9\n")
    assert edited(record, moved / "train.py") == ["nets/small.py"]


def test_a_file_that_a_script_writes_is_no_setting(project, monkeypatch):
    time.sleep(0.02)  # the clock of files is coarse
    launch_time = time.time()
    time.sleep(0.02)
    Path("out.yaml").write_text("loss: 1\n")
    monkeypatch.setattr(sys, "argv", ["train.py", "--config=config.yaml", "--write", "out.yaml"])
    record = CodeRecord()
    record.add_settings(launch_time)
    assert [*record.checksums] == ["config.yaml"]
