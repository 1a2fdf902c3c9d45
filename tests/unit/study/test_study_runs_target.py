from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from made_runs import metric_lines, seconds_of

from hpctrain.errors import InputError
from hpctrain.job.load import load_job
from hpctrain.study.runs.target import Target, read_lines


def test_seconds_are_those_of_the_steps_before_the_first_evaluation_that_reached_it() -> None:
    seconds = seconds_of(2, 64)
    lines = metric_lines(seconds)
    passed = seconds[:, 0].sum(axis=1).cumsum()
    assert Target("accuracy", 0.2).seconds(lines) == pytest.approx(passed[19])
    assert Target("accuracy", 0.21).seconds(lines) == pytest.approx(passed[39])
    assert Target("loss", 0.03).seconds(lines) == pytest.approx(passed[39])
    assert Target("accuracy", 0.41).seconds(lines) is None


def test_between_two_lines_time_passes_evenly() -> None:
    lines = [
        {"step": 10, "seconds": {"compute": 1.0}},
        {"step": 15, "test_accuracy": 0.5},
        {"step": 20, "seconds": {"compute": 2.0, "data": 1.0}},
        {"step": 20, "test_accuracy": None},
    ]
    assert Target("accuracy", 0.5).seconds(lines) == pytest.approx(10 + 5 * 3)
    assert Target("accuracy", 0.5).seconds([]) is None


def test_named_metrics_are_reached_from_their_own_side() -> None:
    assert Target.of("perplexity=20") == Target.of("test_perplexity=20") == Target("perplexity", 20)
    assert Target("perplexity", 20).is_reached(19)
    assert not Target("reconstruction_error", 0.3).is_reached(0.31)
    assert Target("classifier_accuracy", 0.9).is_reached(0.91)
    lines = [{"step": 10, "seconds": {"compute": 1.0}}, {"step": 10, "test_loss": 2.9, "test_perplexity": 18.2}]
    assert Target("perplexity", 20).seconds(lines) == 10


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("acuracy=0.9", "write METRIC=VALUE, with one of perplexity, accuracy, reconstruction_error"),
        ("test_accuracy", '"" is no number'),
        ("test_loss=low", '"low" is no number'),
    ],
)
def test_an_unknown_target_is_refused(text: str, told: str) -> None:
    with pytest.raises(InputError, match=told):
        Target.of(text)


@pytest.mark.parametrize(
    ("settings", "told"),
    [
        (["training.loss=mse"], "accuracy: this job does not have this metric; available: loss"),
        (
            ["model.kind=autoencoder"],
            "accuracy: this job does not have this metric; available: reconstruction_error and loss",
        ),
        (["data.test_fraction=0.0"], "no test data"),
        (["training.evaluate_every=0"], "evaluate_every is 0"),
    ],
)
def test_a_job_that_never_finds_out_is_refused(settings: list[str], told: str) -> None:
    with pytest.raises(InputError, match=told):
        Target.of("test_accuracy=0.9").check(load_job(None, settings))
    Target.of("test_accuracy=0.9").check(load_job())


def test_a_file_may_have_test_data_of_its_own(tmp_path: Path) -> None:
    arrays = {f"{name}_{role}": np.arange(4) for name in "xy" for role in ("train", "test")}
    np.savez(tmp_path / "a.npz", **arrays)
    job = load_job(None, ["data.source=npy", f"data.path={tmp_path / 'a.npz'}", "data.test_fraction=0"])
    Target.of("accuracy=0.9").check(job)
    np.savez(tmp_path / "a.npz", x=np.arange(4), y=np.arange(4))
    with pytest.raises(InputError, match="no test data"):
        Target.of("accuracy=0.9").check(job)


def test_half_lines_are_passed_over(tmp_path: Path) -> None:
    assert list(read_lines(tmp_path / "missing")) == []
    (tmp_path / "m").write_text('{"step": 1}\n[3]\n{"step": 2, "te')
    assert list(read_lines(tmp_path / "m")) == [{"step": 1}]
