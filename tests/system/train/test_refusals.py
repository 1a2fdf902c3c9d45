"""Wrong input: one message with the value, the allowed ones and the way out; exit code 2 on every rank; no hang."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from hpctrain.launch.directory_lock import hold

SECONDS = 30  # to start three ranks, refuse, and end them, on a busy machine

# One for each phase of a start. tests/parallel/train/test_refused_jobs.py has more, without a launch for each.
BAD_SETTINGS = {
    "the command line": (["--epochs"], ["--epochs"]),
    "the settings": (["training.epoch=3"], ["training.epoch", "training.epochs"]),
    "the data": (["data.source=csv", f"data.path={__file__}", "model.engine=numpy"], ["test_refusals.py"]),
    "the model": (["parallel.pipeline=3", "parallel.cut=[2, 90]", "model.engine=numpy"], ["parallel.cut=[2, 90]"]),
}


@pytest.mark.parametrize("case", BAD_SETTINGS)
def test_bad_settings(launch: Callable, tmp_path: Path, case: str) -> None:
    overrides, words = BAD_SETTINGS[case]
    done = launch("python", "-m", "hpctrain.train", f"run.dir={tmp_path}/run", *overrides, ranks=3, timeout=60)
    assert done.returncode == 2
    told = done.stderr + done.stdout
    for word in words:
        assert word in told
    assert "Traceback" not in told
    assert told.count("hpctrain: ") == 1  # one rank speaks for all
    assert done.seconds < SECONDS


def test_another_job_in_the_same_run_directory(launch: Callable, tmp_path: Path) -> None:
    with hold(tmp_path, ""):
        done = launch("python", "-m", "hpctrain.train", f"run.dir={tmp_path}", "model.engine=numpy", ranks=2)
    assert done.returncode == 2
    assert done.stderr.count("hpctrain: ") == 1
    assert f"{tmp_path} is in use by another job, process {os.getpid()} on " in done.stderr
    assert not (tmp_path / "summary.json").exists()


def test_a_missing_job_file(launch: Callable, tmp_path: Path) -> None:
    (tmp_path / "digits.toml").write_text("")
    done = launch("python", "-m", "hpctrain.train", str(tmp_path / "digit.toml"), ranks=3)
    assert done.returncode == 2
    assert "digits.toml" in done.stderr
    assert "Traceback" not in done.stderr


def test_alone_too(launch: Callable, tmp_path: Path) -> None:
    done = launch("python", "-m", "hpctrain.train", f"run.dir={tmp_path}/run", "training.epoch=3")
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr.count("\n") <= 3
    assert not (tmp_path / "run").exists()


def test_help_needs_nothing_and_names_every_setting(launch: Callable) -> None:
    block = "import sys; sys.modules.update(dict.fromkeys(['numpy', 'mpi4py', 'torch'])); "
    script = block + "from hpctrain.train.__main__ import main; sys.exit(main(['--help', 'all']))"
    done = launch("python", "-c", script)
    assert done.returncode == 0
    for word in ("batch_size", "strategy", "resume", "all_reduce", "exit"):
        assert word in done.stdout


def test_settings_that_ranks_have_read_differently(launch: Callable, tmp_path: Path) -> None:
    """As where one node still sees a job file as it was before."""
    script = (
        "import sys; from hpctrain.launch.environment import detect_launcher\n"
        "from hpctrain.train.__main__ import main\n"
        f"sys.exit(main(['run.dir={tmp_path}/run', f'run.seed={{detect_launcher().rank}}']))"
    )
    done = launch("python", "-c", script, ranks=2)
    assert done.returncode == 2
    assert "the same model, with the same optimizer and settings: rank 0: run.seed is 0, rank 1: 1" in done.stderr
    assert not (tmp_path / "run").exists()
