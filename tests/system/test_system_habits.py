"""What tests/parallel/conftest.py and tests/system/conftest.py promise."""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest


@pytest.fixture
def run_parallel(launch: Callable, repository: Path, tmp_path: Path) -> Callable:
    """Run a throw-away parallel test on two ranks."""

    def run(source: str, *options: str, ranks: int = 2) -> object:
        shutil.copy(repository / "tests" / "parallel" / "conftest.py", tmp_path)
        (tmp_path / "test_throw_away.py").write_text(source)
        settings = ["-c", str(repository / "pyproject.toml"), "--rootdir", str(tmp_path)]
        return launch("python", "-m", "pytest", *settings, str(tmp_path), "--ranks", str(ranks), *options, ranks=2)

    return run


@pytest.mark.slow
def test_a_parallel_test_that_passes_is_shown_once(run_parallel: Callable) -> None:
    done = run_parallel("def test_it(group):\n    group.barrier()")
    assert done.returncode == 0
    assert done.stdout.count("1 passed") == 1


def test_a_failure_on_one_rank_ends_the_world(run_parallel: Callable) -> None:
    done = run_parallel("def test_it(group):\n    assert group.rank != 1, 'rank one is unhappy'\n    group.barrier()")
    assert done.returncode != 0
    assert not done.timed_out
    assert "rank 1 of 2: test_throw_away.py::test_it[2_ranks] failed (call)" in done.stderr
    assert "rank one is unhappy" in done.stderr


@pytest.mark.slow
def test_one_launch_has_all_smaller_worlds(run_parallel: Callable) -> None:
    source = "def test_it(group):\n    print('ranks:', group.comm.gather_objects(group.rank))"
    done = run_parallel(source, "--all-worlds", "-rP")
    assert done.returncode == 0
    assert re.findall(r"ranks: (.*)", done.stdout) == ["[0, 1]", "[0]"]
    assert "2 passed" in done.stdout


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("options", [["--with-mpi"], []])
@pytest.mark.slow
def test_the_marker_of_pytest_mpi_selects_worlds(run_parallel, options):
    marked = "@pytest.mark.mpi(min_size={0})\ndef test_{0}(group):\n    assert group.size >= {0}\n"
    done = run_parallel("import pytest\n" + marked.format(2) + marked.format(3), "--all-worlds", "--color=no", *options)
    assert done.returncode == 0
    assert "1 passed, 3 deselected" in done.stdout
    assert ("MPI Information" in done.stdout) == bool(options)


@pytest.mark.slow
def test_a_failure_in_a_smaller_world_ends_all_ranks(run_parallel: Callable) -> None:
    done = run_parallel("def test_it(group):\n    assert group.size != 1, 'it is alone'", "--all-worlds")
    assert done.returncode != 0
    assert not done.timed_out
    assert "rank 0 of 2: test_throw_away.py::test_it[1_ranks] failed (call)" in done.stderr


@pytest.mark.slow
def test_a_launch_of_another_size_works_too(launch: Callable) -> None:
    """`make test` starts four ranks, and makes smaller worlds out of them."""
    tests = ("tests/parallel/collectives/test_group.py", "tests/parallel/train/test_step_statistics.py")
    done = launch("python", "-m", "pytest", "-q", *tests, "--ranks", "3", ranks=3)
    assert done.returncode == 0
    assert len(re.findall(r"\d+ passed", done.stdout)) == 1


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("source", "complaint"),
    [
        ("import pytest\ndef test_it(group):\n    pytest.skip('not today')", "not today"),
        ("import pytest\npytest.importorskip('nothing_of_this_name')", "nothing_of_this_name"),
        ("import pytest\n@pytest.mark.mpi(2)\ndef test_it(group): ...", "mpi takes min_size"),
        ("import pytest\n@pytest.mark.mpi(min_size=3)\ndef test_it(group): ...", "1 deselected"),
        ("", "no tests ran"),
    ],
)
def test_a_parallel_run_that_tests_nothing_fails(run_parallel: Callable, source: str, complaint: str) -> None:
    done = run_parallel(source)
    assert done.returncode != 0
    assert complaint in done.stdout + done.stderr


def test_a_parallel_run_in_another_world_than_asked_fails(run_parallel: Callable) -> None:
    done = run_parallel("def test_it(group): ...", ranks=4)
    assert done.returncode != 0
    assert "started with 4 ranks, and found a world of 2" in done.stderr


def test_nothing_outlives_a_launch_that_takes_too_long(launch: Callable) -> None:
    program = "import os, signal; signal.signal(signal.SIGTERM, signal.SIG_IGN); print('pid', os.getpid(), flush=True)"
    done = launch("python", "-c", f"{program}\nwhile True: signal.pause()", ranks=2, timeout=3)
    pids = [int(pid) for pid in re.findall(r"pid (\d+)", done.stdout)]
    assert done.timed_out
    assert len(pids) == 2
    assert [pid for pid in pids if _command_line(pid)] == []


def _command_line(pid: int) -> bytes:
    """Empty where that process has ended."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes()
    except FileNotFoundError:
        return b""
