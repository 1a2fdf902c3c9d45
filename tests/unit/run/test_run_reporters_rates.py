"""Means and rates over the newest steps, against a naive count."""

from __future__ import annotations

import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpctrain.run.reporters import rates
from hpctrain.run.reporters.reporter import StepRecord

times = st.sampled_from([0.0, 1e-4, 0.02, 0.5, 3.0, 10.0])
records = st.builds(
    StepRecord,
    step=st.integers(1, 1000),
    epoch=st.just(0),
    loss=st.floats(0.0, 1e3),
    accuracy=st.floats(0.0, 1.0),
    learning_rate=st.just(0.1),
    samples=st.integers(1, 100),
    seconds=st.fixed_dictionaries({"compute": times, "communication": times}),
)


@given(st.lists(records, min_size=1, max_size=30), st.integers(1, 5), st.floats(0.0, 20.0))
def test_window_holds_the_newest_steps(steps: list[StepRecord], least: int, seconds: float) -> None:
    window = rates.RecentSteps(least, seconds)
    for record in steps:
        window.add(record)
    assert window.newest == steps[-least:]
    kept = steps[len(steps) - window.totals.steps :]
    assert len(kept) >= min(least, len(steps))
    assert window.totals.samples == sum(record.samples for record in kept)
    durations = [sum(record.seconds.values()) for record in kept]
    assert window.totals.seconds == pytest.approx(sum(durations))
    assert len(kept) == len(steps) or sum(durations) >= seconds - 1e-9  # nothing of the last seconds was dropped
    assert len(kept) <= least or sum(durations[1:]) < seconds + 1e-9  # and nothing older was kept


@given(st.lists(records, min_size=1, max_size=20))
def test_means_against_numpy(steps: list[StepRecord]) -> None:
    samples = np.array([record.samples for record in steps])
    loss = np.average([record.loss for record in steps], weights=samples)
    assert rates.mean_loss(steps) == pytest.approx(loss)
    accuracy = np.average([record.accuracy for record in steps if record.accuracy is not None], weights=samples)
    assert rates.mean_accuracy(steps) == pytest.approx(accuracy)
    parts = ["compute", "communication"]
    seconds = np.array([[record.seconds[part] for part in parts] for record in steps])
    totals = rates.Totals()
    for record in steps:
        totals.add(record)
    assert totals.mean_seconds() == pytest.approx(dict(zip(parts, seconds.mean(axis=0), strict=True)))
    if seconds.sum() > 0:
        assert totals.samples_per_second() == pytest.approx(samples.sum() / seconds.sum())
        assert totals.share("communication") == pytest.approx(seconds[:, 1].sum() / seconds.sum())
    else:
        assert totals.samples_per_second() == totals.share("communication") == 0.0


def test_one_loss_that_is_not_finite_shows_in_the_mean() -> None:
    bad, good = (StepRecord(1, 0, loss, None, 0.1, 4, {"compute": 1.0}) for loss in (math.inf, 2.0))
    assert rates.mean_loss([bad, good, bad]) == math.inf
    without_samples = StepRecord(1, 0, math.nan, None, 0.1, 0, {})
    assert rates.mean_loss([without_samples, good]) == 2.0
    assert rates.mean_accuracy([bad, good]) is None


@pytest.mark.parametrize(
    ("values", "shown"),
    [
        ({"loss": 0.5, "accuracy": 0.25}, "loss 0.5000  accuracy 25.0%"),
        ({"loss": math.nan, "accuracy": None, "more": {"critic": 2.0}}, "loss nan  critic 2.0000"),
        ({"loss": math.nan, "accuracy": None, "more": {"critic": 2.0}, "has_loss": False}, "critic 2.0000"),
    ],
)
def test_steps_of_a_script_without_a_loader_show_their_values(values: dict, shown: str) -> None:
    window = rates.RecentSteps()
    window.add(StepRecord(step=1, epoch=0, learning_rate=0.1, samples=0, seconds={"compute": 0.25}, **values))
    assert window.summary() == f"{shown}  4.0 steps/s  communication 0%"


def test_the_perplexity_of_several_steps_is_that_of_their_mean_loss() -> None:
    steps = [StepRecord(1, 0, 1.0, None, 0.1, 4, {}, more={"perplexity": x, "error": x}) for x in (2.0, 8.0)]
    assert rates.further_means(steps) == pytest.approx({"perplexity": 4.0, "error": 5.0})
