"""Which files count as written by several runs of a sweep."""

import os
import subprocess
import sys
import time
from contextlib import nullcontext
from pathlib import Path

import pytest

from hpctrain.errors import HpctrainError
from hpctrain.launch.write_journal import WriteJournal, journal_options
from hpctrain.sweep.shared_files import check_shared_files


@pytest.fixture
def write(tmp_path, monkeypatch):
    """Lets a run open a file as its ranks do, after its first step unless it is `in_set_up`."""
    monkeypatch.chdir(tmp_path)

    def write(run, name, text, mode="w", in_set_up=False):
        journal, path = WriteJournal(tmp_path / "journals" / run), tmp_path / name
        if not in_set_up:
            journal.end_set_up()
        journal.add(path, appends=mode == "a")
        with path.open(mode) as file:
            file.write(text)
        journal.end_set_up()
        time.sleep(0.02)  # the clock of files ticks slowly

    return write


def test_a_replaced_result_fails_the_sweep_and_is_kept(write):
    write("001", "weights.txt", "first")
    write("002", "weights.txt", "second")
    for _ in range(2):  # the same command again
        with pytest.raises(HpctrainError, match=r"001 and 002 have all written weights.txt.*\{run_dir\}"):
            check_shared_files(Path("journals"))
    assert [path.read_text() for path in Path("journals").rglob("original")] == ["first"]


def test_runs_that_open_a_result_at_the_same_moment_fail_too(write):
    write("001", "weights.txt", "")
    write("002", "weights.txt", "second")
    with pytest.raises(HpctrainError):
        check_shared_files(Path("journals"))


def test_logs_downloads_equal_files_and_those_of_one_run_pass(write):
    Path("table.txt").write_text("stale")
    Path("001.txt").write_text("of an earlier sweep")
    for run, download in (("001", ""), ("002", "whole")):
        write(run, "data.zip", download, in_set_up=True)
        write(run, "results.log", f"{run}\n", "a")
        write(run, "table.txt", "the same in each run")
        write(run, f"{run}.txt", run)
        write(run, "draft", run)
        os.remove("draft")
    for _ in range(2):
        check_shared_files(Path("journals"))
    assert not [*Path("journals").rglob("original")]


@pytest.mark.parametrize(("second", "is_lost"), [('{"a": 1, "b": 2}', False), ('{"a": 2, "b": 2}', True)])
def test_a_run_may_add_its_result_to_a_json_file(write, second, is_lost):
    write("001", "all.json", '{"a": 1}')
    write("002", "all.json", second)
    with pytest.raises(HpctrainError) if is_lost else nullcontext():
        check_shared_files(Path("journals"))


def test_the_journal_has_the_files_of_hdf5_and_parquet(tmp_path):
    program = """import hpctrain, h5py, pandas
for mode in ("w", "r"):
    h5py.File("model.h5", mode).close()
pandas.DataFrame({"loss": [1.0]}).to_parquet("scores.parquet")
h5py.File("data.h5").close()
"""
    pytest.importorskip("h5py").File(tmp_path / "data.h5", "w").close()
    folder = tmp_path / "sweep" / "journals" / "001"
    subprocess.run([sys.executable, *journal_options(folder), "-c", program], cwd=tmp_path, check=True)
    assert [entry.path.name for entry in WriteJournal(folder).entries()] == ["model.h5", "scores.parquet"]
