"""Which run a person means: a directory, a job, or the newest of all."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from hpctrain.errors import InputError
from hpctrain.run_dir.find_run import find_run


@pytest.fixture(autouse=True)
def runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Two runs of each of two jobs, with a link to one of them, and an array of jobs; begun in the order of "age"."""
    monkeypatch.chdir(tmp_path)
    for age, name in enumerate(["gpt/slurm-9", "digits/2026-01", "digits/2026-02", "gpt/slurm-10", "digits/2025"]):
        make(tmp_path / "runs" / name, 1000 - age)
    (tmp_path / "runs/digits/latest").symlink_to("2026-02")
    make(tmp_path / "runs/sweep/slurm-7/0", 10)
    make(tmp_path / "runs/sweep/slurm-7/1", 20)
    (tmp_path / "runs/queued").mkdir()
    return tmp_path / "runs"


def make(path: Path, begun: float) -> None:
    path.mkdir(parents=True)
    (path / "job.json").write_text("{}")
    os.utime(path / "job.json", (begun, begun))


@pytest.mark.parametrize(
    ("named", "found"),
    [
        ("", "gpt/slurm-9"),
        ("runs", "gpt/slurm-9"),
        ("digits", "digits/2026-01"),
        ("runs/digits", "digits/2026-01"),
        ("runs/digits/", "digits/2026-01"),
        ("runs/digits/latest", "digits/2026-02"),
        ("digits/2025", "digits/2025"),
        ("runs/gpt/slurm-10", "gpt/slurm-10"),
        ("sweep", "sweep/slurm-7/1"),
    ],
)
def test_what_is_meant(named: str, found: str, runs: Path) -> None:
    assert find_run(named).path.resolve() == runs / found
    assert find_run(str(runs.parent / named) if named.startswith("runs") else named).path.resolve() == runs / found


def test_a_run_that_is_still_in_the_queue(runs: Path) -> None:
    assert find_run("runs/queued/slurm-11").path == Path("runs/queued/slurm-11")
    assert find_run("runs/queued").path == Path("runs/queued")


def test_a_run_counts_as_begun_when_it_went_on(runs: Path) -> None:
    os.utime(runs / "digits/2025/job.json", (2000, 2000))
    assert find_run().path.resolve() == runs / "digits/2025"


def test_who_wants_a_model_gets_the_newest_run_that_has_one(runs: Path) -> None:
    """If there is any; a run that is named is that one."""
    assert find_run(is_trained=True).path.resolve() == runs / "gpt/slurm-9"
    (runs / "digits/2026-02/checkpoints/step-00000010").mkdir(parents=True)
    for named in ("", "digits", "runs/digits", "digits/2026-02"):
        assert find_run(named, is_trained=True).path.resolve() == runs / "digits/2026-02"
    assert find_run("digits/2026-01", is_trained=True).path == runs / "digits/2026-01"
    assert find_run("digits").path.resolve() == runs / "digits/2026-01"


@pytest.mark.parametrize(
    ("named", "message"),
    [
        ("digit", 'there is no run "digit" (did you mean digits?); use a run directory or a job in '),
        ("nowhere/near/here", 'there is no run "nowhere/near/here"; use a run directory or a job in '),
    ],
)
def test_what_is_not_there_is_refused(named: str, message: str) -> None:
    with pytest.raises(InputError, match=f"^{re.escape(message)}.*/runs: digits, gpt, queued, sweep$"):
        find_run(named)


def test_nothing_to_choose_from(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path / "runs/queued")
    with pytest.raises(InputError, match=r"^there are no runs; use .*/queued/runs: none$"):
        find_run()


def test_the_newest_run_stays_the_newest_in_a_copy(runs: Path) -> None:
    """The job.json of 2026-01 has the newest time; 2025 was continued last, by the clocks of different zones."""
    starts = {
        "2025": ["2025-01-01 10:00:00,000", "2026-03-01 09:30:00.000+00:00"],
        "2026-01": ["2026-01-01 10:00:00,000"],
        "2026-02": ["2026-03-01 10:00:00.000+01:00"],
    }
    for name, times in starts.items():
        (runs / "digits" / name / "logs").mkdir()
        log = "".join(f"{time} INFO rank 0 of 1 on node\n" for time in times)
        (runs / "digits" / name / "logs/rank-0000.log").write_text(log)
    assert find_run("digits").path.resolve() == runs / "digits/2025"


def test_a_name_means_the_newest_of_a_script_s_directory_and_its_jobs(tmp_path: Path) -> None:
    make(tmp_path / "runs" / "rain", 2000)
    make(tmp_path / "runs" / "rain" / "slurm-7", 2001)
    assert find_run("rain").path == find_run().path == Path("runs/rain/slurm-7")
    assert find_run("runs/rain").path == tmp_path / "runs" / "rain"
