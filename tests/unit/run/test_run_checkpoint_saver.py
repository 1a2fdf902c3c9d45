"""When a checkpoint is due. What it holds is for tests/system/checkpoint/test_resume.py."""

from __future__ import annotations

import json
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from hpctrain.checkpoint.folder import Folder
from hpctrain.job.inherit import inherit
from hpctrain.job.load import job_of, load_job
from hpctrain.job.record import read_record, record_content
from hpctrain.job.settings import Checkpoint
from hpctrain.job.source import JobSource
from hpctrain.run.saving.checkpoint_saver import CheckpointSaver, SaveInterval


def saver(rank: int = 0, **settings: Any) -> CheckpointSaver:
    comm: Any = SimpleNamespace(rank=rank)
    return CheckpointSaver(Checkpoint(**settings), Folder(Path("checkpoints")), comm)


@pytest.mark.parametrize(("every", "due"), [(0, []), (1, [1, 2, 3, 4, 5, 6, 7]), (3, [3, 6])])
def test_by_steps(every: int, due: list[int]) -> None:
    assert [step for step in range(1, 8) if saver(every_steps=every).is_due_by_steps(step)] == due


def test_by_time_on_rank_0_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "monotonic", lambda: 1000.0)
    first, second, never = saver(0, every_minutes=0.5), saver(1, every_minutes=0.5), saver(0, every_steps=0)
    due = []
    for seconds in (29.9, 30.0, 1e6):
        monkeypatch.setattr(time, "monotonic", lambda now=1000.0 + seconds: now)
        due.append([each.votes(False) for each in (first, second, never)])
    assert due == [[False, False, False], [True, False, False], [True, False, False]]


@pytest.mark.parametrize(("cost", "seconds"), [(0, 60), (1, 60), (10, 500), (100, 1800)])
def test_the_interval_follows_from_the_cost(monkeypatch: pytest.MonkeyPatch, cost: float, seconds: float) -> None:
    monkeypatch.setattr(time, "monotonic", lambda: 0.0)
    interval = SaveInterval(60, 1800, cost)
    for elapsed in (seconds - 1, seconds):
        interval.restart(elapsed)
        assert (interval.due_at <= 0.0) == (elapsed == seconds)


AUTOMATIC, NONE = "every 1 to 30 min (2% of the time), in the background", "at a stop and at the end"


@pytest.mark.parametrize(
    ("first", "is_released", "then", "saves"),
    [
        ("", False, "", AUTOMATIC),
        ("", False, "every_minutes=0", NONE),
        ("every_steps=0", False, "", NONE),
        ("every_minutes=0", False, "every_steps=5 background=true", "every 5 steps, in the background"),
        ("every_minutes=2 every_steps=5", False, "", "every 5 steps and every 2 min"),
        ("every_steps=5", False, "every_steps=0", NONE),
        ("background=false", False, "", "every 1 to 30 min (2% of the time)"),
        ("", True, "", NONE),
        ("", True, "automatic=true", AUTOMATIC),
        ("every_steps=5", True, "", "every 5 steps"),
    ],
)
def test_the_saves_of_a_continued_run(tmp_path: Path, first: str, is_released: bool, then: str, saves: str) -> None:
    before, now = ([f"checkpoint.{setting}" for setting in text.split()] for text in (first, then))
    content = record_content(job := load_job(None, before), job)
    for key in ("automatic", "background", "snapshot_seconds") if is_released else ():
        del content["checkpoint"][key]
        content["format"] = 1
    (tmp_path / "job.json").write_text(json.dumps(content))
    continued = job_of(inherit(JobSource(None, now), read_record(tmp_path / "job.json")))
    assert saver(**dict(continued.checkpoint)).description() == saves


def test_none_is_saved_yet() -> None:
    assert saver().saved_step == -1


@pytest.mark.parametrize(("between_failures", "seconds"), [(0, 500), (500, 100), (10**6, 500)])
def test_frequent_failures_shorten_an_automatic_interval(between_failures, seconds):
    interval = SaveInterval(2.0, cost=10.0, between_failures=between_failures)
    interval.restart(0.9 * seconds)
    assert time.monotonic() < interval.due_at
    interval.restart(seconds)
    assert time.monotonic() >= interval.due_at - 1e-9
