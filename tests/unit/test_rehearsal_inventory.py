"""A rehearsal keeps the files that are changed where its ranks do not see it, and those of other processes."""

import os
import re
import sqlite3
import stat
import subprocess
import time
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

from hpctrain import rehearse
from hpctrain.launch.write_journal import WriteJournal
from hpctrain.rehearsal import file_inventory, file_search
from hpctrain.rehearsal.file_inventory import FileInventory
from hpctrain.rehearsal.launches import RehearsedProgram
from hpctrain.rehearsal.written_files import ProgramFiles


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    """That of the rehearsal."""
    for name in ("work", "rehearsal"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "work")
    return tmp_path / "rehearsal"


def write(*names, text=None):
    for name in names:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text or f"old {name}")


def contents(folder):
    paths = (path for path in folder.rglob("*") if path.is_symlink() or path.is_file())
    return {path: os.readlink(path) if path.is_symlink() else path.read_bytes() for path in paths}


def rehearsed(folder, *runs, words=()):
    """Each run is a function or a command. Returns the inventory, and its texts from before and after them."""
    inventory = FileInventory(words, folder)
    opening = "\n".join(inventory.take())
    for run in runs:
        time.sleep(0.02)  # the times of files are coarse
        if callable(run):
            run()
        else:
            subprocess.run(run, shell=True, check=True)
        inventory.after_run(0)
    inventory.undo_repeated_changes()
    return inventory, opening, "\n".join(inventory.check())


@pytest.mark.parametrize(
    "command",
    [
        "echo new > out/model",
        ": > out/model",
        "rm -r out",
        "echo new > draft; mv draft out/model",
        "echo new > out/hard",
        "echo new > out/latest",
        "ln -sfn other out/latest",
        "rm out/model; ln out/other out/model; echo new > out/other",
        "echo new > linked/model",
        "echo new > ../named/model",
        "echo new > ../code/model",
        "echo new > ../saves/1.pt",
    ],
)
def test_what_a_command_does_in_every_run_is_undone(folder, command):
    write("out/model", "out/other", "../scratch/model", "../named/model", "../code/model", "../saves/1.pt")
    os.link("out/model", "out/hard")
    os.symlink("model", "out/latest")
    os.symlink("../scratch", "linked")
    before = contents(folder.parent)
    words = ["../code/train.py", "--out=../named", "{newest:../saves/*.pt}"]
    _, _, report = rehearsed(folder, command, command, words=words)
    assert {path: text for path, text in contents(folder.parent).items() if folder not in path.parents} == before
    assert "Put back:" in report
    assert "not put back" not in report


def test_a_database_and_a_mapped_array_are_put_back_and_both_versions_kept(folder):
    def run():
        np.load("array.npy", mmap_mode="r+")[:] += 1
        with closing(sqlite3.connect("results.db", isolation_level=None)) as database:
            database.execute("create table if not exists losses(loss)")
            database.execute("insert into losses values (1)")

    np.save("array.npy", np.zeros(3))
    run()
    before = contents(Path())
    inventory, _, report = rehearsed(folder, run, run)
    assert contents(Path()) == before
    assert inventory.holds_files
    assert np.load(re.search(r"array.npy: .* the last version is (.*)", report)[1]).tolist() == [3, 3, 3]


@pytest.mark.parametrize(
    ("runs", "in_pause"),
    [
        (["echo new > file", "true"], "true"),  # an editor
        (["echo new > file"], "true"),  # one run proves nothing
        (["echo 1 > file", "echo 2 > file"], "echo new > file"),  # a running job
        (["echo 1 > file", "echo new > file; touch file-wal"], "true"),  # a database that is open
        (["cp -p file .old; echo new > file; touch -r .old file"] * 2, "true"),  # the same size and time
    ],
)
def test_a_change_that_may_be_of_another_process_stays_beside_its_original(folder, monkeypatch, runs, in_pause):
    sleep = time.sleep
    monkeypatch.setattr(time, "sleep", lambda seconds: sleep(seconds) if seconds else os.system(in_pause))
    write("file", text="old\n")
    inventory, _, report = rehearsed(folder, *runs)
    assert Path("file").read_text() == "new\n"
    assert Path(re.search(r"not put back:\n  file: the original is (.*)", report)[1]).read_text() == "old\n"
    assert "0 of 1 copied" in report
    assert inventory.holds_files


def test_appended_text_and_new_files_stay_and_are_named(folder):
    write("log", text="0\n")
    inventory, _, report = rehearsed(folder, "echo 1 >> log", "echo 2 >> log; echo 1 > new")
    assert Path("log").read_text() == "0\n1\n2\n"
    assert report.endswith("not put back:\n  log: something was appended\nNew files that stay: new")
    assert not inventory.holds_files


def test_no_file_is_put_back_through_a_new_link(folder):
    write("out/model", "other/model")
    _, _, report = rehearsed(folder, *["rm -r out; ln -s other out"] * 2)
    assert Path("other/model").read_text() == "old other/model"
    assert "out/model: the original is" in report


def test_what_has_no_copy_is_named_beforehand_and_crowds_out_no_result(folder, monkeypatch):
    monkeypatch.setattr(file_search, "_MOST_FILES", 20)
    monkeypatch.setattr(file_inventory, "_MOST_BYTES", 1000)
    write(*(f"data/{number % 3}/{number}" for number in range(90)), "out/today/deep/model")
    write("env/pyvenv.cfg", ".git/index", "run/job.json", "run/environment.json", "run/checkpoints/1", "run/own")
    write("large", text="x" * 1001)
    inventory = FileInventory([], folder)
    assert inventory.take()[1].endswith(": large and some files in data/.")
    copies = Path(f"{folder}/originals{Path.cwd()}")
    names = {str(path.relative_to(copies)) for path in contents(copies)}
    assert {name for name in names if not name.startswith("data/")} == {"out/today/deep/model", "run/own"}
    write("large")
    assert "  large: it has no copy" in inventory.check()


@pytest.mark.parametrize("interrupts_undoing", [False, True])
def test_an_interrupt_loses_no_original(folder, monkeypatch, capsys, interrupts_undoing):
    def interrupt(*_):
        raise KeyboardInterrupt

    def launch(program, ranks, orders):
        WriteJournal(orders.journal).add(folder.parent / "elsewhere")
        write("../elsewhere", *["model"][interrupts_undoing:], text="new")
        interrupt()

    write("../elsewhere", "model")
    write("train.py", text="import hpctrain")
    monkeypatch.setattr(RehearsedProgram, "launch", launch)
    monkeypatch.setattr(rehearse.tempfile, "tempdir", str(folder))
    if interrupts_undoing:
        monkeypatch.setattr(ProgramFiles, "undo", interrupt)
    assert rehearse.main(["--ranks", "1", "--launcher", "local", "--", "train.py"]) == 1
    output, errors = capsys.readouterr()
    if interrupts_undoing:
        (copy,) = Path(re.search("their copies are in (.*)", errors)[1]).glob("*/original")
        assert copy.read_text() == "old ../elsewhere"
    else:
        assert Path("../elsewhere").read_text() == "old ../elsewhere"
        assert Path(re.search("model: the original is (.*)", output)[1]).read_text() == "old model"
    assert [stat.S_IMODE(path.stat().st_mode) for path in folder.iterdir()] == [0o700]
