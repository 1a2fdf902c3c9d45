"""Which files count as written by several runs of a sweep."""

import os
import time
from pathlib import Path

import pytest

from hpctrain.errors import HpctrainError
from hpctrain.launch.write_journal import WriteJournal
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
