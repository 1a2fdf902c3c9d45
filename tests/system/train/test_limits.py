"""Absurd counts and sizes are handled or refused within seconds of a processor, and within 4 GB."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from math import inf
from pathlib import Path
from typing import Any

import pytest

from hpctrain.job.describe import setting_facts

JOB = "model.engine=numpy model.kind=mlp training.max_steps=2 run.threads=1 run.curves=false"
GPT = "model.kind=transformer data.source=stdlib"
GPT_7B = f"{GPT} model.layers=32 model.width=4096 model.heads=32 data.context=512"
slow = pytest.mark.slow


@pytest.fixture
def limited(launch: Callable, tmp_path: Path) -> Callable[..., Any]:
    """Runs a command of hpctrain under `ulimit`; a process that needs more time is killed."""

    def limited(command: str, settings: str, ranks: int = 0, seconds: int = 10) -> Any:
        (tmp_path / "job.toml").touch()
        line = shlex.join(["python", "-m", f"hpctrain.{command}", "job.toml", *JOB.split(), *settings.split()])
        script = f"cd {shlex.quote(str(tmp_path))}; ulimit -c 0 -v 4000000 -t {seconds}; exec {line}"
        done = launch("bash", "-c", script, timeout=600, **({"ranks": ranks} if ranks else {}))
        assert "Traceback" not in done.stderr
        return done

    return limited


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("settings", "ranks", "words"),
    [
        ("training.accumulate=10000000", 0, "training.accumulate is 10,000,000"),
        ("model.hidden=[1000000000]", 2, "model.hidden=[1000000000] has 75,000,000,010 weights"),
        pytest.param("model.hidden=[1000000000] model.engine=torch", 0, "model.hidden=", marks=slow),
        pytest.param("model.hidden=[100000,100000] parallel.pipeline=2", 2, "model.hidden=", marks=slow),
        pytest.param("model.hidden=[100000,100000] parallel.strategy=auto", 2, "model.hidden=", marks=slow),
        pytest.param("model.engine=torch run.threads=4096", 0, "run.threads=4096", marks=slow),
        pytest.param("model.engine=torch optimizer.lr=1e300", 0, "optimizer.lr is 1e+300", marks=slow),
        pytest.param(GPT_7B, 0, "model.layers=32 and model.width=4096", marks=slow),
        pytest.param(f"{GPT} data.context=20000", 0, "data.context=20000", marks=slow),
        pytest.param("model.kind=unet data.source=burgers data.grid=[100000,100000]", 0, "data.grid=", marks=slow),
    ],
)
def test_what_is_too_large_is_refused_by_name(limited: Callable, settings: str, ranks: int, words: str) -> None:
    done = limited("train", settings, ranks)
    assert done.returncode == 2, done.stderr
    assert done.stderr.count("hpctrain: ") == 1
    assert words in done.stderr


def test_a_column_of_identifiers_is_refused_as_categories(limited: Callable, tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("id,x,label\n" + "".join(f"s{row},{row},{row % 2}\n" for row in range(50_000)))
    done = limited("train", "data.source=csv data.path=a.csv data.categories=[id]")
    assert done.returncode == 2, done.stderr
    assert 'data.categories makes a column of 0 and 1 for each different word, and "id" has 50,000' in done.stderr


def test_an_allocation_that_fails_later_is_explained(limited: Callable) -> None:
    """Steps of one sample fit; the evaluation computes whole batches."""
    batch = "training.batch_size=2000 training.accumulate=2000 data.test_fraction=0.999"
    done = limited("train", f"model.kind=cnn model.channels=[20000] model.hidden=[] {batch}")
    assert done.returncode == 2, done.stderr
    assert "is out of memory (Unable to allocate" in done.stderr
    assert "model.channels=[20000]" in done.stderr


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ("model.hidden=[1000000000]", "TOO MUCH"),
        ("--ranks 1048576 --nodes 131072", "and 131,040 more nodes"),
        pytest.param(
            f"{GPT_7B} --ranks 16384 --nodes 2048 parallel.tensor=8 parallel.pipeline=4", "shapes", marks=slow
        ),
        pytest.param("--ranks 1048576 --nodes 1048576 parallel.pipeline=2", "directions", marks=slow),
        pytest.param("--ranks 1048576 parallel.gradient_sync=replicated comm.algorithm=swing", "total", marks=slow),
        pytest.param("--ranks 1048576 --nodes 256 training.reproducible=true", "total", marks=slow),
        pytest.param("--ranks 2 parallel.pipeline=2 parallel.micro_batches=32768", "schedule", marks=slow),
        pytest.param(f"{GPT} model.layers=10000 --ranks 128 parallel.pipeline=128", "stage 127", marks=slow),
        pytest.param(f"training.batch_size={10**30} training.accumulate=100000", "1,438 samples", marks=slow),
    ],
)
@pytest.mark.slow
def test_plan_answers_up_to_the_limits(limited: Callable, settings: str, words: str) -> None:
    done = limited("plan", settings, seconds=60)  # the largest take 15 s of a slow core
    assert done.returncode == 0, done.stderr
    assert words in done.stdout
    assert len(done.stdout) < 100_000


LIMITS = {name: facts.limit for name, facts in setting_facts().items() if facts.limit is not None}
NEEDS = {
    "data.grid": "model.kind=unet data.source=burgers data.grid=[{0},{0}]",
    "data.shape": "data.shape=[{0}]",
    "data.context": f"{GPT} data.context={{0}}",
    "model.channels": "model.kind=cnn model.channels=[{0}]",
    "model.kernel_size": "model.kind=cnn model.kernel_size={0}",
    "model.hidden": "model.hidden=[{0}]",
    **{f"model.{key}": f"{GPT} model.{key}={{0}}" for key in ("layers", "width", "heads", "kv_heads", "experts")},
    "model.capacity": f"{GPT} model.experts=2 model.layers=1 model.width=8 data.context=8 data.test_fraction=0 "
    "model.capacity={0}",
    "training.epochs": "schedule.name=cosine training.epochs={0}",
    "training.micro_batches": "training.reproducible=true training.micro_batches={0}",
    "optimizer.lr_factors": 'optimizer.lr_factors={{"*"={0}}}',
    "schedule.step_size": "schedule.name=step schedule.step_size={0}",
    "schedule.patience": "schedule.name=plateau schedule.patience={0}",
    "parallel.trial_seconds": "parallel.strategy=auto parallel.trial_seconds={0}",
    "parallel.cut": "parallel.data=1 parallel.pipeline=0 parallel.cut=[{0}]",
    "parallel.num_servers": "parallel.strategy=parameter_server parallel.num_servers={0}",
    "parallel.max_staleness": "parallel.strategy=parameter_server parallel.consistency=bounded "
    "parallel.max_staleness={0}",
    **{
        f"parallel.{key}": f"parallel.strategy=diloco parallel.sync_every=1 parallel.{key}={{0}}"
        for key in ("sync_every", "sync_growth", "outer_lr", "fragments")
    },
    "parallel.compression_rank": "parallel.compression=powersgd parallel.compression_rank={0}",
}
"""Settings that have an effect only together with others."""


WITHOUT_COST = (
    *("run.log_every", "data.split_seed", "training.clip_norm", "training.evaluate_every", "optimizer.eps"),
    *("schedule.warmup_steps", "comm.stall_seconds", "comm.verify_every", "checkpoint.every_steps"),
    *("checkpoint.every_minutes", "checkpoint.snapshot_seconds", "checkpoint.own_save_seconds", "checkpoint.keep"),
    "checkpoint.backup_keep",
)
"""Periods and thresholds, which one launch can have together."""


def at_its_limit(name: str) -> str:
    return NEEDS.get(name, f"{name}={{0}}").format(1e308 if LIMITS[name] == inf else LIMITS[name])


@slow
def test_periods_and_thresholds_at_their_limits_train(limited: Callable) -> None:
    done = limited("train", " ".join(map(at_its_limit, WITHOUT_COST)))
    assert done.returncode == 0, done.stderr


@slow
@pytest.mark.parametrize("name", sorted(LIMITS.keys() - {*WITHOUT_COST, "training.max_steps", "run.local_ranks"}))
def test_a_setting_at_its_limit_trains_or_is_refused_by_name(limited: Callable, name: str) -> None:
    done = limited("train", at_its_limit(name))
    expected = {0: "", 1: "finite", 2: name.replace("data.context", "context")}  # a huge rate makes the loss infinite
    assert done.returncode in expected, done.stderr
    assert expected[done.returncode] in done.stderr
