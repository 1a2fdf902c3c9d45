from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from made_runs import MadeRuns, plan_of

from hpctrain.errors import DataError, InputError, SettingsError
from hpctrain.job.load import load_job
from hpctrain.study.forecast import Scaling
from hpctrain.study.runs.continuation import continued
from hpctrain.study.runs.options import ForecastOptions
from hpctrain.study.runs.run_missing import run_missing
from hpctrain.study.runs.study_plan import keep_plan, read_plan

STRONG, WEAK = Scaling.STRONG, Scaling.WEAK


def test_every_combination_is_a_run(tmp_path: Path) -> None:
    variants = (("parallel.strategy=central",), ("parallel.strategy=local_sgd", "parallel.sync_every=4"))
    plan = plan_of(tmp_path, variants=variants)
    assert [(run.variant.split()[0], run.mode, run.ranks, run.repeat) for run in plan.runs] == [
        (variant, mode, ranks, repeat)
        for variant in ("parallel.strategy=central", "parallel.strategy=local_sgd")
        for mode in (STRONG, WEAK)
        for ranks in (1, 2, 4)
        for repeat in (0, 1)
    ]
    assert plan.runs[-1].directory == "runs/strategy=local_sgd,sync_every=4-weak-4-ranks-2"
    assert len({run.directory for run in plan.runs}) == len(plan.runs)


def test_strong_keeps_the_global_batch_and_weak_that_of_a_rank(tmp_path: Path) -> None:
    plan = plan_of(tmp_path, overrides=("training.batch_size=32",), steps=7, repeats=2)
    jobs = {(run.mode, run.ranks, run.repeat): plan.load_job(run) for run in plan.runs}
    for (mode, ranks, repeat), job in jobs.items():
        assert (job.training.batch_size, job.training.batch_per_rank) == (32, 32 if mode is WEAK else 0)
        assert (job.training.max_steps, job.run.seed, job.run.threads) == (7, repeat, 1)
        assert job.run.name == "digits_cnn"
        batches = {run.batch_size for run in plan.runs if (run.mode, run.ranks) == (mode, ranks)}
        assert batches == {32 * ranks if mode is WEAK else 32}


def test_variants_may_differ_in_what_follows_from_the_launcher(tmp_path: Path) -> None:
    plan = plan_of(tmp_path, variants=(("run.threads=2",), ("run.threads=3",)), ranks=(1,), modes=(WEAK,), repeats=1)
    assert [plan.load_job(run).run.threads for run in plan.runs] == [2, 3]


def test_a_job_that_sets_a_ranks_batch_keeps_it(tmp_path: Path) -> None:
    plan = plan_of(tmp_path, overrides=("training.batch_per_rank=5", "run.seed=3"), modes=(WEAK, STRONG))
    assert [run.batch_size for run in plan.runs if run.repeat == 0] == [5, 10, 20, 64, 64, 64]
    assert plan.load_job(plan.runs[1]).run.seed == 4


def test_ranks_that_hold_parts_of_a_model_read_the_same_samples(tmp_path: Path) -> None:
    plan = plan_of(
        tmp_path, overrides=("parallel.pipeline=2", "training.batch_per_rank=5"), ranks=(2, 4), modes=(WEAK,)
    )
    assert [run.batch_size for run in plan.runs if run.repeat == 0] == [5, 10]


def test_runs_take_turns(tmp_path: Path) -> None:
    turns = plan_of(tmp_path).in_turns()
    assert [run.repeat for run in turns] == 6 * [0] + 6 * [1]
    assert [run.ranks for run in turns] == 4 * [1, 2, 4]


@pytest.mark.parametrize(
    ("changes", "error", "told"),
    [
        ({"overrides": ("training.batch_size=3",)}, SettingsError, "4 ranks cannot share training.batch_size=3"),
        ({"ranks": (2, 6), "ranks_per_node": 4}, SettingsError, "6 ranks with 4 on each node"),
        ({"overrides": ("parallel.data=3",)}, SettingsError, "--ranks 1: "),
        ({"overrides": ("parallel.pipeline=2",)}, SettingsError, "--ranks 1: "),
        ({"overrides": ("run.dir=x",)}, SettingsError, "run.dir is x, but a study sets it"),
        ({"variants": (("run.dir=x",),)}, SettingsError, "run.dir is x, but a study sets it"),
        ({"overrides": ("run.resume=auto",)}, SettingsError, "run.resume is auto"),
        ({"overrides": ("run.local_ranks=2",)}, SettingsError, "run.local_ranks is 2"),
        ({"overrides": ("training.epoch=2",)}, SettingsError, r"did you mean training\.epochs"),
        ({"variants": (("parallel.topology=full",),)}, SettingsError, "topology"),
        ({"target": "test_accuracy=1", "overrides": ("training.evaluate_every=0",)}, InputError, "evaluate_every"),
        (
            {"steps": 50, "variants": (("parallel.strategy=diloco", "parallel.sync_every=100"),)},
            SettingsError,
            "runs of 50 steps show no communication of diloco, .*: use --steps 200 or more",
        ),
    ],
)
def test_what_cannot_be_is_refused_before_anything_runs(
    changes: dict[str, Any], error: type[Exception], told: str, tmp_path: Path
) -> None:
    with pytest.raises(error, match=told):
        plan_of(tmp_path, **changes)


def test_a_plan_comes_back_as_it_was(tmp_path: Path) -> None:
    forecast = ForecastOptions((WEAK,), "hdr200", 4, 1024)
    plan = plan_of(tmp_path, target="test_loss=1", forecast=forecast, variants=(("optimizer.lr=1.0",),))
    keep_plan(plan, tmp_path)
    assert read_plan(tmp_path) == plan


def test_what_is_no_study_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="does not contain a study"):
        read_plan(tmp_path)
    (tmp_path / "study.json").write_text('{"format": 5}')
    with pytest.raises(DataError, match="has format 5, but this version of hpctrain reads formats up to 4"):
        read_plan(tmp_path)
    (tmp_path / "study.json").write_text('{"format": 1, "forecast": 3, "runs": []}')
    with pytest.raises(DataError, match="is not a valid study"):
        read_plan(tmp_path)


def test_a_study_may_grow(tmp_path: Path) -> None:
    plan, larger = plan_of(tmp_path), plan_of(tmp_path, ranks=(1, 8), repeats=5, target="test_loss=1")
    assert continued(plan, tmp_path / "new") == plan
    keep_plan(plan, tmp_path)
    run_missing(plan, tmp_path, MadeRuns(), lambda text: None)
    assert continued(plan, tmp_path) == plan
    assert continued(larger, tmp_path) == larger


def test_a_study_with_other_settings_is_refused_in_words(tmp_path: Path) -> None:
    keep_plan(plan_of(tmp_path), tmp_path)
    run_missing(plan_of(tmp_path), tmp_path, MadeRuns(), lambda text: None)
    with pytest.raises(SettingsError, match=r"optimizer\.lr is 0\.5, and was 0\.005\. Use another directory"):
        continued(plan_of(tmp_path, overrides=("model.engine=numpy", "optimizer.lr=0.5")), tmp_path)
    with pytest.raises(SettingsError, match="the job is 'other', and was 'digits_cnn'"):
        continued(plan_of(tmp_path, overrides=("run.name=other",)), tmp_path)
    with pytest.raises(SettingsError, match="--ranks-per-node is 2, and was 0"):
        continued(plan_of(tmp_path, ranks_per_node=2), tmp_path)


def test_a_run_of_an_older_version_lacks_settings(tmp_path: Path) -> None:
    plan = plan_of(tmp_path)
    keep_plan(plan, tmp_path)
    run_missing(plan, tmp_path, MadeRuns(), lambda text: None)
    path = plan.runs[0].run_dir(tmp_path).job
    job = json.loads(path.read_text())
    del job["run"]["trace"]
    path.write_text(json.dumps(job))
    assert continued(plan, tmp_path) == plan


def test_what_a_run_has_chosen_itself_is_no_other_study(tmp_path: Path) -> None:
    settings = ("parallel.strategy=auto", "parallel.overlap=false")
    plan = plan_of(tmp_path, overrides=settings, modes=(STRONG,), repeats=1)
    keep_plan(plan, tmp_path)
    path = plan.runs[0].run_dir(tmp_path).job
    path.parent.mkdir(parents=True)
    chosen = load_job(None, [*plan.runs[0].settings, "parallel.strategy=all_reduce", "parallel.shard=optimizer"])
    path.write_text(chosen.model_dump_json())
    continued(plan, tmp_path)
    with pytest.raises(SettingsError, match=r"parallel\.shard is 'none', and was 'optimizer'"):
        continued(plan_of(tmp_path, overrides=(*settings, "parallel.shard=none"), repeats=1), tmp_path)


def test_somebody_elses_directory_is_refused(tmp_path: Path) -> None:
    (tmp_path / "thesis.tex").touch()
    with pytest.raises(SettingsError, match="contains files, but no study"):
        continued(plan_of(tmp_path), tmp_path)
