"""The file of `make test-gpu` and `make bench-gpu` says what has happened, also after crashes and hangs."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

from scripts.gpu_report import __main__ as command
from scripts.gpu_report import process
from scripts.gpu_report.page import Progress, fenced, write_section
from scripts.gpu_report.parts import TEST_PARTS, Piece
from scripts.gpu_report.tests import run_tests

TESTS = """
import os, time, pytest
pytestmark = pytest.mark.gpu
def test_fails(): assert not os.environ["HF_TOKEN"], "a wrong sum"
def test_skips(): pytest.skip("peft is not installed")
def test_ends_the_process(): {ending}
def test_passes(record_property): record_property("peak", "3 MiB")
"""


def pieces_of(folder, number):
    return [
        Piece("folder", (sys.executable, "-m", "pytest", f"--piece={i}/{number}", str(folder))) for i in range(number)
    ]


@pytest.mark.parametrize(
    ("ending", "silent_seconds", "note"),
    [
        ("os.kill(os.getpid(), 9)", 300, "ended by signal 9"),
        pytest.param("time.sleep(600)", 15, "hung, and was ended after 15 s without output", marks=pytest.mark.slow),
    ],
)
def test_each_test_has_an_outcome(tmp_path, monkeypatch, ending, silent_seconds, note):
    monkeypatch.setenv("HF_TOKEN", "hf_not_for_others")
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers = gpu")
    (tmp_path / "test_a.py").write_text(TESTS.format(ending=ending))
    (tmp_path / "test_b.py").write_text("import a_missing_module")

    *_, (text, problem, short) = run_tests(pieces_of(tmp_path, 2), 2, silent_seconds, 600)

    assert problem == "tests: 1 passed, 3 failed, 1 skipped"
    assert "test_skips` | skipped | peft is not installed |" in text
    assert f"test_ends_the_process` | failed | {note} |" in text
    assert short.splitlines()[-2].split()[:4] == ["folder", "1", "3", "1"]
    assert "test_passes` | passed | peak: 3 MiB |" in text
    assert "AssertionError: a wrong sum" in text
    assert "No module named 'a_missing_module'" in text
    assert "hf_not_for_others" not in text
    assert ("in test_ends_the_process" in text) == ("hung" in note)


def test_at_the_time_limit_the_rest_counts_as_not_run(tmp_path):
    pieces = [Piece("endless", ("sh", "-c", "exec sleep 600")), *pieces_of(tmp_path, 1)]
    *_, last = run_tests(pieces, 1, 600, 0)
    assert last.problem == "tests: 2 not run"


def test_ranks_get_hosts_of_their_own_only_if_they_share_a_gpu():
    def words(num_gpus):
        return " ".join(next(piece for piece in TEST_PARTS["device"](num_gpus) if "shards" in piece.title).words)

    assert "own_host.sh" in words(1)
    assert "own_host.sh" not in words(2)


def test_a_silent_command_is_ended():
    ended = process.run(["sh", "-c", "exec sleep 600"], 0.1)
    assert ended.failure.startswith("hung")
    assert process.run(["no-such-program"], 1).failure.startswith("cannot be started")


def test_a_section_replaces_only_itself(tmp_path):
    path = tmp_path / "report.md"
    for name, text in [("bench-gpu", "tables"), ("test-gpu", "old"), ("test-gpu", fenced("https://me:word@host/a"))]:
        write_section(path, name, text)
    lines = [line for line in path.read_text().splitlines() if line[:1].isalpha()]
    assert lines == ["tables", "https://host/a"]


@pytest.fixture
def report(tmp_path, monkeypatch):
    """`report(num_gpus, *arguments)` returns the exit code and the file."""

    def report(num_gpus, *arguments):
        monkeypatch.setattr(command, "torch_facts", lambda: ({"GPUs of torch": str(num_gpus)}, num_gpus))
        return command.main([*arguments, f"--out={tmp_path / 'report.md'}"]), (tmp_path / "report.md").read_text()

    monkeypatch.setattr(signal, "signal", lambda *_: None)
    monkeypatch.setattr(os, "environ", {**os.environ})
    monkeypatch.setattr(command, "describe_machine", lambda: {"git": "abc"})
    monkeypatch.setattr(command, "describe_gpus", str)
    monkeypatch.setattr(command, "gpu_names", tuple)
    return report


def test_without_a_gpu_it_says_so_and_fails(report, tmp_path, capsys):
    exit_code, text = report(0, "test-gpu", "bench-gpu")
    assert (exit_code, text.count("Not run: there is no GPU here.")) == (1, 2)
    *_, verdict, path = capsys.readouterr().out.splitlines()
    assert verdict.startswith("torch finds no GPU here")
    assert path == str(tmp_path / "report.md")


def test_benchmarks_run_after_failed_tests_and_after_each_other(report, monkeypatch):
    monkeypatch.setattr(command, "run_tests", lambda *_: (yield Progress("the outcomes", "tests: 1 failed", "")))
    exit_code, text = report(1, "test-gpu", "bench-gpu", "--benchmarks", "absent", "missing")
    assert exit_code == 1
    for expected in ("the outcomes", "named benchmarks.absent", "named benchmarks.missing"):
        assert expected in text
    assert "incomplete" not in text


def test_an_interrupted_part_keeps_what_it_has(report, monkeypatch):
    def interrupted(*_):
        yield Progress("the first outcomes", "", "")
        raise KeyboardInterrupt

    monkeypatch.setattr(command, "run_tests", interrupted)
    exit_code, text = report(1, "test-gpu")
    assert exit_code == 1
    assert "incomplete: the command was interrupted" in text
    assert "the first outcomes" in text


def test_make_runs_both_targets_in_one_command(repository):
    """Otherwise it would stop after the first that fails."""
    done = subprocess.run(["make", "-n", "test-gpu", "bench-gpu"], cwd=repository, capture_output=True, text=True)
    calls = [line.partition("scripts.gpu_report ")[2] for line in done.stdout.splitlines()]
    assert [call.split() for call in calls if call] == [["test-gpu", "bench-gpu", "--parts"]]
