from __future__ import annotations

import json
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from made_runs import SECTIONS, MadeRuns, plan_of

from hpctrain.costs.links import link_of
from hpctrain.errors import DataError
from hpctrain.study.fit import fit
from hpctrain.study.forecast import Scaling, forecast
from hpctrain.study.results import Method, Study
from hpctrain.study.runs.collect import collect
from hpctrain.study.runs.measured_runs import MeasuredRuns
from hpctrain.study.runs.options import ForecastOptions
from hpctrain.study.runs.read import read_run
from hpctrain.study.runs.run_missing import run_missing
from hpctrain.study.runs.study_plan import StudyPlan
from hpctrain.study.runs.texts import forecast_text, forecasts_of, grade_text

NO_EFFECT = "comm.algorithm=ring has no effect"
VARIANTS = (("parallel.strategy=all_reduce",), ("parallel.compression=powersgd",))


def studied(out: Path, **changes: Any) -> StudyPlan:
    plan = plan_of(out, **changes)
    run_missing(plan, out, MadeRuns(), lambda text: None)
    return plan


def collected(out: Path, asked: ForecastOptions | None = None, **changes: Any) -> Study:
    return collect(studied(out, **changes), out, asked)


def modelled(plan, out, mode, largest):
    """What the cost model alone says of a batch of 64, with the parts of each step."""
    measured = MeasuredRuns.of(plan, out)
    run = measured.finished[-1][1]
    fitted = fit(measured.measurements("")[0], num_replicates=0)
    sizes = [2**power for power in range(1, largest.bit_length())]
    asked = {"model_bytes": run.model_bytes, "ranks_per_node": 4, "link": link_of("hdr200"), "mesh": run.mesh}
    return forecast(fitted, run.strategy(True), mode, batch=64, sizes=sizes, **asked)


def test_rows_and_what_they_are_of(tmp_path: Path) -> None:
    study = collected(tmp_path, target="test_accuracy=0.2")
    assert [run.ranks for run in study.runs] == 2 * [1, 1, 2, 2, 4, 4]
    first = study.runs[0]
    assert first.node_hours_to_target == pytest.approx(first.seconds_to_target / 3600)
    assert (first.startup_seconds, study.runs[4].peak_rss_bytes, study.runs[4].bytes_sent) == (1.5, 103, 3000)
    assert first.step_seconds == pytest.approx(0.0643, rel=0.01)
    assert study.runs[4].ranks_per_core == 2
    assert study.description[0] == "model: cnn, 1,000 weights, float32, numpy"
    assert (study.name, study.target, study.forecasts) == ("digits_cnn", "test_accuracy=0.2", {})
    assert study.environment["nodes"][0]["cpu"] == "fast"


def test_an_algorithm_without_effect_is_told(tmp_path: Path) -> None:
    plan = studied(tmp_path)
    for planned in plan.runs:
        planned.run_dir(tmp_path).begin.write_text(json.dumps({"device": "cpu", "notes": [NO_EFFECT, "other"]}))
    assert collect(plan, tmp_path).notes == (f"With 2 and 4 ranks, {NO_EFFECT}.",)


def test_the_period_is_that_of_the_logs_and_not_of_the_files(tmp_path: Path) -> None:
    plan = studied(tmp_path)
    for minute, planned in enumerate(plan.runs):
        log = planned.run_dir(tmp_path).rank_log(0)
        log.parent.mkdir()
        log.write_text(f"2026-11-21 10:{minute:02d}:00.000+00:00 INFO completed after step 40\n")
    study = collect(plan, tmp_path)
    assert datetime.fromisoformat(study.began) == datetime(2026, 11, 21, 10, 0, tzinfo=UTC)
    assert datetime.fromisoformat(study.ended) == datetime(2026, 11, 21, 10, 11, tzinfo=UTC)


def test_the_whole_training_is_that_of_the_job(tmp_path: Path) -> None:
    study = collected(tmp_path, ranks=(1, 4), repeats=1, steps=40, overrides=("training.epochs=7",))
    found = [(run.steps_per_epoch, run.training_steps, run.cores, run.gpus) for run in study.runs[:2]]
    assert found == [(20, 140, 1, 0), (20, 140, 2, 0)]
    plan = plan_of(tmp_path, ranks=(1,), repeats=1, steps=40, overrides=("training.max_steps=900",))
    assert collect(plan, tmp_path).runs[0].training_steps == 900


@pytest.mark.parametrize(
    ("strategy", "growth", "averages", "mean"),
    [("local_sgd", 1, [7, 15, 23, 31, 39], 0.2), ("diloco", 1, [7, 15, 23, 31, 39], 0.2), ("diloco", 2, [7, 23], 0.14)],
)
def test_a_step_has_its_share_of_an_average_that_comes_every_few_steps(
    strategy: str, growth: int, averages: list[int], mean: float, tmp_path: Path
) -> None:
    settings = (f"parallel.strategy={strategy}", "parallel.sync_every=8", f"parallel.sync_growth={growth}")
    plan = studied(tmp_path, overrides=settings, ranks=(2,), modes=(Scaling.STRONG,), repeats=1)
    seconds = {name: np.zeros((40, 2)) for name in SECTIONS}
    seconds["compute"] += 0.1
    seconds["communication"][averages] = 0.8
    np.savez(plan.runs[0].run_dir(tmp_path).steps, **seconds)
    assert read_run(plan, plan.runs[0], tmp_path).step_seconds == pytest.approx(mean)


def test_samples_a_second_are_those_after_warming_up(tmp_path: Path) -> None:
    plan = plan_of(tmp_path, ranks=(1,), modes=(Scaling.STRONG,), repeats=1)

    def slow_at_first(summary: dict[str, Any]) -> dict[str, Any]:
        seconds = summary["train_seconds"]  # as long again for the first step
        return {**summary, "train_seconds": 2 * seconds, "warm_up_seconds": seconds, "samples_per_second": 500.0}

    run_missing(plan, tmp_path, MadeRuns(slow_at_first), lambda text: None)
    assert read_run(plan, plan.runs[0], tmp_path).samples_per_second == pytest.approx(1000.0)


def test_what_no_cost_model_knows_gets_the_trend(tmp_path: Path) -> None:
    study = collected(tmp_path, ForecastOptions((Scaling.WEAK,), largest=8), variants=VARIANTS, ranks=(1, 2))
    (known,), (unknown,) = study.forecasts.values()
    assert (known.methods, unknown.methods) == ([Method.COST_MODEL], [Method.TREND])
    assert "knows nothing of the network" in unknown.notes[0]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("environment.json", None),
        ("environment.json", "{}"),
        ("environment.json", '{"nodes": [3]}'),
        ("environment.json", "[]"),
        ("job.json", "{"),
        ("summary.json", '{"status": "completed", "world_size": 1, "num_nodes": 1}'),
        ("summary.json", "[1, 2]"),
        ("steps.npz", "PK"),
        ("steps.npz", ""),
    ],
)
def test_a_torn_run_is_told_and_the_rest_is_reported(name: str, content: str | None, tmp_path: Path) -> None:
    plan = studied(tmp_path, modes=(Scaling.STRONG,))
    path = plan.runs[0].run_dir(tmp_path).path / name
    path.unlink() if content is None else path.write_text(content)
    study = collect(plan, tmp_path, ForecastOptions((Scaling.STRONG,), "hdr200", largest=8))
    assert [run.status for run in study.runs[1:]] == 5 * ["completed"]
    (strong,) = study.forecasts[""]
    if name == "steps.npz":  # its summary has all that a row needs
        assert any("One run (1 rank, strong, repeat 1) is not fitted" in note for note in strong.notes)
    else:
        assert study.runs[0].status == "failed"
        assert study.runs[0].error


def test_nothing_has_run_yet(tmp_path: Path) -> None:
    study = collect(plan_of(tmp_path), tmp_path)
    assert {run.status for run in study.runs} == {"missing"}
    assert (study.forecasts, study.began, study.environment) == ({}, "", {})


def test_pipelines_are_forecast_by_their_schedule(tmp_path: Path) -> None:
    """The runs take x times as long as their schedules; so will larger worlds."""
    plan = studied(tmp_path, overrides=("parallel.pipeline=2", "training.batch_size=64"), ranks=(2, 4))
    strong, weak = (modelled(plan, tmp_path, mode, 64) for mode in Scaling)
    assert str(weak) == "all_reduce, pipeline(2)"
    assert [point.case.allocation.world_size for point in weak.points] == [2, 4, 8, 16, 32, 64]
    assert {point.case.batch_per_rank for point in weak.points} == {64}
    assert [point.case.batch_per_rank for point in strong.points] == [64, 32, 16, 8, 4, 2]
    first, second, *_ = (point.step for point in weak.points)
    # Both stages make 8 x 2 x 3 passes of (1 + 0.8) ms; the second one waits for the first, and the first for it.
    assert first.compute / first.waiting == pytest.approx(8, rel=0.05)
    assert second.compute == pytest.approx(first.compute, rel=0.05)
    # Passes have a part that does not get shorter with fewer samples: (1 + 0.1) ms instead of (1 + 0.8) ms. Of two
    # samples there are two micro-batches.
    shares = [point.step.compute / first.compute for point in strong.points]
    assert (shares[3], shares[5]) == pytest.approx((1.1 / 1.8, 2 / 8 * 1.1 / 1.8), rel=0.05)


@pytest.mark.parametrize("axis", ["tensor", "domain"])
def test_ranks_that_share_out_layers_or_images_are_forecast(tmp_path: Path, axis: str) -> None:
    plan = studied(tmp_path, overrides=(f"parallel.{axis}=2", "training.batch_size=64"), ranks=(2, 4))
    strong = modelled(plan, tmp_path, Scaling.STRONG, 16)
    assert str(strong) == f"all_reduce, overlapped with computing, {axis}(2)"
    first, *others = (point.step.compute for point in strong.points)
    # A pass of 64 samples takes (1 + 6.4) ms, and half of the time if there were no part that stays.
    assert [its / first for its in others] == pytest.approx([4.2 / 7.4, 2.6 / 7.4, 1.8 / 7.4], rel=0.05)


def test_forecasts_keep_the_batch_of_their_mode(tmp_path: Path) -> None:
    asked = ForecastOptions((Scaling.STRONG, Scaling.WEAK), "hdr200", 4, 1024)
    study = collected(tmp_path, asked, overrides=("training.batch_size=48",))
    strong, weak = study.forecasts[""]
    assert [point.ranks for point in weak.points] == [2**power for power in range(11)]
    assert {point.batch_size / point.ranks for point in weak.points} == {48}
    assert {point.batch_size for point in strong.points} == {48}
    assert strong.points[-1].ranks == 32  # a batch of 48 has nothing for 64 ranks


def test_a_weak_forecast_is_for_the_batch_that_weak_runs_had(tmp_path: Path) -> None:
    asked = ForecastOptions((Scaling.WEAK,), "hdr200", 4, 8)
    study = collected(tmp_path, asked, overrides=("training.batch_per_rank=5",), ranks=(1, 2), repeats=1)
    (weak,) = study.forecasts[""]
    assert {point.batch_size / point.ranks for point in weak.points} == {5}


def test_a_link_changes_no_measured_size_and_more_ports_are_faster(tmp_path: Path) -> None:
    plan = studied(tmp_path, ranks=(1, 2), modes=(Scaling.WEAK,))
    steps = {}
    for link in ("", "hdr100", "4xhdr100"):
        (weak,) = collect(plan, tmp_path, ForecastOptions((Scaling.WEAK,), link, largest=8)).forecasts[""]
        assert [point.method for point in weak.points] == 2 * [Method.MEASURED] + 2 * [Method.COST_MODEL]
        assert ("assumes 1 port of hdr200" in " ".join(weak.notes)) == (not link)
        steps[link] = [point.seconds.value for point in weak.points]
    assumed, one, four = steps.values()
    assert assumed[:2] == one[:2] == four[:2]
    assert four[-1] < assumed[-1] < one[-1]


def test_the_interval_of_the_cost_model_widens_with_each_doubling(tmp_path: Path) -> None:
    (weak,) = collected(tmp_path, ForecastOptions((Scaling.WEAK,)), ranks=(1, 2), modes=(Scaling.WEAK,)).forecasts[""]
    widths = [point.seconds.high / point.seconds.low for point in weak.points[2:]]
    assert (np.diff(widths) > 0).all()


def test_a_mode_that_was_not_measured_comes_from_the_cost_model(tmp_path: Path) -> None:
    study = collected(tmp_path, ForecastOptions((Scaling.WEAK,), largest=4), ranks=(1, 2), modes=(Scaling.STRONG,))
    (weak,) = study.forecasts[""]
    assert weak.methods == [Method.COST_MODEL]
    assert weak.points[1].seconds.value == pytest.approx(0.0716, rel=0.1)


def test_a_grade_says_what_was_predicted_and_measured(tmp_path: Path) -> None:
    plan = plan_of(tmp_path, ranks=(1, 2, 3, 4))
    run_missing(plan, tmp_path, MadeRuns(cores=4), lambda text: None)
    text = grade_text(plan, tmp_path, [])
    assert "fitted on 1, 2, 3 ranks:" in text
    rows = [line for line in text.splitlines() if "4 ranks on 1 node, by the trend" in line]
    assert len(rows) == 2  # strong and weak
    errors = [float(line.split("%")[0].split()[-1]) for line in rows]
    assert f"worst {max(map(abs, errors)):.1f}%, of 2 cases" in text
    fewer = grade_text(plan, tmp_path, [1, 2])
    assert "fitted on 1, 2 ranks:" in fewer
    assert "of 4 cases" in fewer


def test_a_grade_says_what_cannot_be_predicted(tmp_path: Path) -> None:
    text = grade_text(studied(tmp_path, ranks=(1, 2)), tmp_path, [])
    assert "a trend cannot tell anything from one size" in text
    assert "median error" not in text


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("fitted", [[1, 2], [8]])
def test_a_grade_needs_something_to_fit_and_something_to_predict(fitted: list[int], tmp_path: Path) -> None:
    with pytest.raises(DataError, match="the study has completed runs with 1, 2 ranks: some must be"):
        grade_text(studied(tmp_path, ranks=(1, 2)), tmp_path, fitted)


def test_without_runs_there_is_nothing_to_tell(tmp_path: Path) -> None:
    for tell in (
        lambda: grade_text(plan_of(tmp_path), tmp_path, []),
        lambda: forecasts_of(plan_of(tmp_path), tmp_path, ForecastOptions((Scaling.WEAK,)), ()),
    ):
        with pytest.raises(DataError, match="no completed runs"):
            tell()


def test_a_forecast_is_a_table(tmp_path: Path) -> None:
    plan = studied(tmp_path, overrides=("model.engine=torch",))
    text = forecast_text(forecasts_of(plan, tmp_path, ForecastOptions((Scaling.WEAK,), "hdr200", 4, 64), ())[0])
    assert "weak scaling, with efficiencies relative to 1 rank:" in text
    assert [line.split()[:2] for line in text.splitlines() if line.startswith("     ")] == [
        [str(ranks), str(max(1, ranks // 4))] for ranks in (1, 2, 4, 8, 16, 32, 64)
    ]
    assert "the cost model had a median error" in text
    assert "No run used several nodes" in text
    assert "No real cluster has shown" in text


def test_a_step_is_the_mean_one_after_the_buffers_have_run_empty(tmp_path: Path) -> None:
    plan = studied(tmp_path, ranks=(1,), modes=(Scaling.STRONG,), repeats=1)
    seconds = {name: np.zeros((32, 1)) for name in SECTIONS}
    seconds["compute"] += 0.1
    seconds["data"][8::4] = 0.8
    np.savez(plan.runs[0].run_dir(tmp_path).steps, **seconds)
    assert read_run(plan, plan.runs[0], tmp_path).step_seconds == pytest.approx(0.3)
