"""The record of a launch's code, and its comparison with the files."""

import json
import sys
import time
from pathlib import Path
from types import ModuleType

import pytest

from hpctrain.run_dir import settings_files
from hpctrain.run_dir.code_of_runs import edited_on_disk, recorded_code
from hpctrain.run_dir.code_record import CodeRecord, summary_entry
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
    return edited_on_disk([record], program)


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


def test_another_file_of_the_same_name_is_no_edit(project):
    """The script went to its own folder, so the recorded path fits a file in the working directory too."""
    Path("utils.py").write_text("OTHER = 1")
    Path("nets/utils.py").write_text("OURS = 1")
    record = CodeRecord()
    record.add("utils", Path("utils.py"), b"OURS = 1")
    assert edited(record, Path("nets/train.py")) == []
    Path("nets/utils.py").write_text("OURS = 2")
    assert edited(record, Path("nets/train.py")) == ["utils.py"]


def test_runs_that_import_different_files_by_one_name_are_compared_with_their_own(project):
    records = [CodeRecord(), CodeRecord()]
    for folder, record in zip("ab", records, strict=True):
        Path(folder).mkdir()
        Path(folder, "net.py").write_text(f"KIND = '{folder}'")
        record.add("net", Path(folder, "net.py"), Path(folder, "net.py").read_bytes())
    assert edited_on_disk(records, None) == []
    Path("b/net.py").write_text("KIND = 'a'")
    assert edited_on_disk(records, None) == ["net.py"]


@pytest.mark.parametrize(
    ("arguments", "is_setting"),
    [
        *((words, True) for words in ("--config=a.yaml", "a.gin", "big.py", "args.json", "--config a.json")),
        *((words, False) for words in ("--out a.yaml", "-o a.yaml", "results.yaml", "--dump=a.toml", "a.json")),
        ("secrets.yaml", False),
    ],
)
def test_settings_are_told_from_outputs_and_secrets(project, monkeypatch, arguments, is_setting):
    file = Path(arguments.replace("=", " ").split()[-1])
    file.write_text("1")
    monkeypatch.setattr(sys, "argv", ["train.py", *arguments.split()])
    record = CodeRecord()
    record.add_files(settings_files.in_arguments())
    file.write_text("2")
    assert edited(record) == ([file.name] if is_setting else [])


def test_settings_that_the_script_names_are_found_from_any_folder(project, monkeypatch):
    Path("conf/model").mkdir(parents=True)
    for name in ("conf/model/small.yaml", "conf/model/large.yaml", "config_used.yaml", "other.yaml", "hparams.json"):
        Path(name).write_text("1")
    Path("conf/main.yaml").write_text("defaults: [model: small]")
    reading = 'main(config_path="conf"); read("config.yaml", "config_used.yaml", "other.yaml")'
    Path("train.py").write_text(f'{reading}\nopen("hparams.json", "w")')
    monkeypatch.setattr(sys, "argv", ["train.py"])
    monkeypatch.setitem(sys.modules, "hydra", sys)
    monkeypatch.chdir("nets")
    record = CodeRecord()
    record.add_files(settings_files.in_source(project / "train.py"), project)
    assert sorted(record.checksums) == ["./conf/main.yaml", "./conf/model/small.yaml", "./config.yaml"]
    monkeypatch.chdir(project.rename(project.with_name("moved")))
    Path("conf/model/small.yaml").write_text("2")
    assert edited(record, Path("train.py")) == ["conf/model/small.yaml"]


def test_a_module_that_the_launch_has_generated_is_not_in_the_summary(project):
    time.sleep(0.02)  # the clock of files is coarse
    launch_time = time.time()
    time.sleep(0.02)
    Path("build_info.py").write_text("TIME = 1")
    record = CodeRecord()
    for name in ("config.yaml", "build_info.py"):
        record.add(f"./{name}", Path(name), Path(name).read_bytes())
    assert [*summary_entry([record], launch_time)["checksums"]] == ["./config.yaml"]


def test_a_module_of_the_user_may_extend_an_installed_package(project, monkeypatch):
    module = ModuleType("pytest.small")
    module.__file__ = str(project / "nets/small.py")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    record = CodeRecord()
    record.add_modules(["pytest", "pytest.small"])
    assert [*record.checksums] == ["pytest.small"]
