"""Scripts with `Run` in real launches: habits of torch users, signals, and faults of workers and of saves."""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from support.launches import Finished, _session_members

SECONDS = 400.0  # for one launch, on a very busy machine
WEIGHT = f"weight {sum((step + 1) * (6 * step + 2.5) for step in range(8)):.6f}"
slow = pytest.mark.slow


@pytest.fixture
def script(start: Callable, tmp_path: Path) -> Callable[..., Finished]:
    """Run a program of tests/support/programs in `tmp_path`; none of its processes may outlive it for long."""

    def script(name: str, *arguments: str, ranks: int = 2, local: bool = False) -> Finished:
        command = f"tests/support/programs/{name}.py", str(tmp_path / "run"), *arguments
        launcher = ("-m", "hpctrain.local", "-n", str(ranks)) if local else ()
        launched = start("python", *launcher, *command, ranks=None if local else ranks)
        done = launched.finish(SECONDS)
        assert not done.timed_out
        assert is_soon(lambda: not _session_members(launched.process.pid))
        return done

    return script


def is_soon(condition: Callable[[], bool]) -> bool:
    """A worker looks every five seconds whether its rank still lives."""
    deadline = time.monotonic() + 60
    while not condition() and time.monotonic() < deadline:
        time.sleep(0.05)
    return condition()


def steps_saved(tmp_path: Path) -> list[int]:
    return sorted(int(path.name[5:]) for path in (tmp_path / "run" / "checkpoints").glob("step-*"))


@slow
@pytest.mark.parametrize(
    "habits",
    ["sync_batch_norm accumulation bf16 gossip", "forward_backward break close scaler local_sgd", "workers"],
)
def test_habits_are_continued_exactly(script: Callable, habits: str) -> None:
    done = script("run_habits", *habits.split(), local=True)
    assert (done.returncode, done.stdout.count("passed")) == (0, len(habits.split()))
    assert "filler" not in done.stderr


@pytest.mark.parametrize(
    ("fault", "ranks", "local", "step"),
    [
        (("SIGTERM",), 2, True, 2),
        pytest.param(("SIGUSR1", "forkserver"), 2, False, 2, marks=slow),
        pytest.param(("SIGUSR1-early", "spawn"), 2, False, 1, marks=slow),
    ],
)
def test_a_signal_to_ranks_and_workers_saves(
    script: Callable, tmp_path: Path, fault: tuple[str, ...], ranks: int, local: bool, step: int
) -> None:
    done = script("run_with_workers", *fault, ranks=ranks, local=local)
    assert (done.returncode, steps_saved(tmp_path)) == (75, [step])
    assert "Traceback" not in done.stderr
    assert "leaked" not in done.stderr


def test_workers_of_a_fork_server_disturb_neither_the_model_nor_other_processes(script: Callable) -> None:
    done = script("run_with_workers", "own-process", "forkserver", ranks=1, local=True)
    assert WEIGHT in done.stdout
    assert "exit code -15" in done.stdout


@slow
def test_workers_of_a_fork_server_end_with_their_killed_rank(script: Callable, tmp_path: Path) -> None:
    assert script("run_with_workers", "save", "forkserver", ranks=1, local=True).returncode not in (0, 75)
    assert steps_saved(tmp_path) == [3]


@slow
@pytest.mark.parametrize("local", [False, True])
def test_a_worker_that_imports_the_script_again_does_not_join_the_ranks(script: Callable, local: bool) -> None:
    done = script("run_with_workers", "top", "forkserver", local=local)
    assert done.returncode not in (0, 75)
    assert 'Move that line below `if __name__ == "__main__":`' in done.stderr
    assert "Segmentation fault" not in done.stderr


@slow
@pytest.mark.parametrize("fault", ["sample", "worker"])
def test_a_sample_that_raises_or_a_killed_worker_ends_all_ranks(script: Callable, tmp_path: Path, fault: str) -> None:
    done = script("run_with_workers", fault)
    if fault == "sample":
        assert done.returncode == 2
        assert done.stderr.count("rank 1 cannot read sample 25 of the Numbers: OSError: the file is cut short") == 1
        assert "Traceback" not in done.stderr
    else:
        assert done.returncode == 1
        assert "rank 1 of 2" in done.stderr
        assert "DataLoader worker" in done.stderr
        assert json.loads((tmp_path / "run" / "summary.json").read_text())["status"] == "failed"


@pytest.mark.slow
def test_a_model_of_hpctrain_needs_no_torch(script: Callable, tmp_path: Path) -> None:
    whole = script("run_without_torch", "0").stdout.splitlines()
    shutil.rmtree(tmp_path / "run")
    assert script("run_without_torch", "2").returncode == 75
    (weights,) = [line for line in whole if line.startswith("weights [")]
    assert weights in script("run_without_torch", "0").stdout
