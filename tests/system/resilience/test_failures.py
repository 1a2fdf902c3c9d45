"""Things that go wrong on the way: every rank ends within seconds, the cause is told, and nothing is lost."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from support.launches import Finished
from support.waiting import has_saved, wait_for

JOB = ("model.engine=numpy", "training.epochs=400", "run.log_every=1", "run.curves=false", "checkpoint.every_steps=5")

STAGES = "parallel.pipeline=3", "model.kind=mlp", "model.hidden=[16, 16]"

FAILING = """
import os, runpy, sys
from hpctrain.nn.linear import Linear

how, rank, calls = sys.argv.pop(1), sys.argv.pop(1), []
forward = Linear._forward

def fails(self, inputs):
    calls.append(how)
    is_now = len(calls) == 3 and os.environ["OMPI_COMM_WORLD_RANK"] == rank
    if is_now and how == "raise":
        raise ZeroDivisionError("my own mistake")
    outputs, saved = forward(self, inputs)
    return outputs * (float("nan") if is_now else 1), saved

Linear._forward = fails
runpy.run_module("hpctrain.train", run_name="__main__")
"""


@pytest.fixture
def failing(launch: Callable, tmp_path: Path) -> Callable[..., Finished]:
    """`failing(how, rank, *settings)`: train on three ranks, one of which fails in the third step.

    how: "raise", an exception; "nan", a loss that is not a number.
    """
    (tmp_path / "failing.py").write_text(FAILING)

    def failing(how: str, rank: int, *settings: str) -> Finished:
        model = ("model.engine=numpy", "model.kind=mlp", "model.hidden=[]")  # of one layer: called once in a step
        return launch(
            "python", f"{tmp_path}/failing.py", how, str(rank), f"run.dir={tmp_path}/run", *model, *settings, ranks=3
        )

    return failing


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("rank", "more"), [(0, ()), (2, STAGES)], ids=["replicas", "stages"])
def test_an_exception_on_one_rank_ends_all(failing: Callable, tmp_path: Path, rank: int, more: tuple[str, ...]) -> None:
    """In stages, in the third micro-batch of the first step."""
    done = failing("raise", rank, *more)
    assert done.returncode == 1
    (last,) = [line for line in done.stderr.splitlines() if line.startswith("hpctrain: ")]
    log = tmp_path / "run" / "logs" / f"rank-{rank:04d}.log"
    assert last.startswith(f"hpctrain: rank {rank} of 3 on ")
    assert last.endswith(f"failed: ZeroDivisionError: my own mistake; traceback in {log}")
    assert "Traceback" not in done.stderr
    assert 'raise ZeroDivisionError("my own mistake")' in log.read_text()
    assert json.loads((tmp_path / "run" / "summary.json").read_text())["status"] == "failed"


def test_a_loss_that_is_not_a_number_stops_the_job_and_names_the_culprit(failing: Callable, tmp_path: Path) -> None:
    done = failing("nan", 1, "checkpoint.every_steps=2", "checkpoint.canary=false")
    assert done.returncode == 1
    assert "continue with  corrected settings or data and run.dir=" in done.stdout
    assert "the loss of step 3 (epoch 0, batch 2) is not a finite number" in done.stderr
    assert "training.on_nan=skip" in done.stderr
    assert done.stderr.count("hpctrain: rank 0 of 3") == done.stderr.count("hpctrain: ") == 1, (
        "all know, and one speaks"
    )
    assert (tmp_path / "run" / "curves.png").exists()


@pytest.mark.slow
def test_or_the_step_is_skipped(failing: Callable, tmp_path: Path) -> None:
    done = failing("nan", 1, "training.max_steps=6", "training.on_nan=skip", "run.curves=false")
    assert done.returncode == 0
    assert "step 3 skipped" in done.stdout
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert summary["steps"] == 6
    assert 0 < summary["final"]["test_loss"] < 3
    assert 0 < summary["final"]["train_loss"] < 3


@pytest.mark.slow
def test_bad_samples_are_named(launch: Callable, tmp_path: Path) -> None:
    """One sample is so large that the loss overflows."""
    rows = [f"{index % 7},{index % 5},{index % 3}.5" for index in range(60)]
    rows[17] = "1e300,1,1.5"
    (tmp_path / "table.csv").write_text("a,b,label\n" + "\n".join(rows) + "\n")
    settings = ("data.source=csv", f"data.path={tmp_path}/table.csv", "data.test_fraction=0", "data.normalize=none")
    settings += ("model.kind=mlp", "model.engine=numpy", "training.dtype=float64", "run.curves=false")
    done = launch("python", "-m", "hpctrain.train", f"run.dir={tmp_path}/run", *settings, ranks=2)
    assert done.returncode == 1
    assert "table.csv, line 19." in done.stderr
    assert "RuntimeWarning" not in done.stderr  # of NumPy, by each rank


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("more", [(), STAGES], ids=["replicas", "stages"])
def test_a_killed_rank_ends_the_others(start: Callable, tmp_path: Path, more: tuple[str, ...]) -> None:
    running = start("python", "-m", "hpctrain.train", f"run.dir={tmp_path}", *JOB, *more, ranks=3)
    wait_for(has_saved(tmp_path))
    ranks = subprocess.run(
        ["pgrep", "-f", f"hpctrain.train run.dir={tmp_path}"], capture_output=True, text=True, check=True
    )
    pids = [int(pid) for pid in ranks.stdout.split() if int(pid) != running.process.pid]
    os.kill(pids[-1], signal.SIGKILL)
    done = running.finish(timeout=30)  # on a busy machine; a quiet one needs one
    assert not done.timed_out
    assert done.returncode != 0
    assert has_saved(tmp_path)()


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 2 MiB."""
    disk = tmp_path / "disk"
    disk.mkdir()
    mounted = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=2m", "tmpfs", str(disk)], capture_output=True, check=False
    )
    if mounted.returncode:
        pytest.skip("a small file system can only be mounted by root")
    yield disk
    subprocess.run(["umount", "-l", str(disk)], check=True)


def test_a_full_disk_is_told_and_the_checkpoint_before_is_whole(
    start: Callable, launch: Callable, small_disk: Path
) -> None:
    run_dir = small_disk / "run"
    running = start("python", "-m", "hpctrain.train", f"run.dir={run_dir}", *JOB, "checkpoint.keep=1", ranks=2)
    wait_for(has_saved(run_dir))
    with contextlib.suppress(OSError), (small_disk / "filler").open("wb", buffering=0) as filler:
        while True:
            filler.write(b"x" * 4096)
    done = running.finish(timeout=60)
    assert done.returncode == 1
    assert "No space left on device" in done.stderr
    assert "Traceback" not in done.stderr
    (small_disk / "filler").unlink()
    more = 3 + max(int(saved.name.removeprefix("step-")) for saved in (run_dir / "checkpoints").glob("step-*[0-9]"))
    command = ("python", "-m", "hpctrain.train", f"run.dir={run_dir}", *JOB, "run.resume=auto", "checkpoint.keep=1")
    assert launch(*command, "checkpoint.every_steps=0", f"training.max_steps={more}", ranks=2).returncode == 0


def test_a_run_directory_that_cannot_be_written(launch: Callable, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    done = launch("python", "-m", "hpctrain.train", f"run.dir={tmp_path}/file/run", *JOB, ranks=2)
    assert done.returncode == 2
    assert f"{tmp_path}/file/run" in done.stderr
    assert "Traceback" not in done.stderr
