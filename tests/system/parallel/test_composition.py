"""The cells of the table of what composes with what: they train or they are refused."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
from support.run_files import summary

from hpctrain.errors import SettingsError
from hpctrain.job.composition_table import OPTIONS, STRATEGIES, cells
from hpctrain.job.load import load_job

BY_CHANCE = {"… asynchronous", "… bounded", "hogwild"}  # these depend on who comes first, so no two runs are the same
SAME_STEP_AS_ALL_REDUCE = ["all_reduce", "central", "parameter_server"]
JOB = (
    "model.kind=mlp",
    "model.hidden=[16]",
    "data.prefetch=0",
    "training.batch_size=48",
    "training.evaluate_every=0",
    "run.progress=none",
    "run.log_every=1",
)
STEPS = 4
IN_PAIRS = {"parallel.pipeline=2", "parallel.tensor=2", "parallel.domain=2"}  # of ranks, which three are not
COMPRESSIONS = [option for option in OPTIONS if option.startswith("compression=")]
AVERAGING = {"parallel.strategy=local_sgd", "parallel.strategy=diloco"}
SOON = "parallel.sync_every=2"  # so that ranks with steps of their own average within these

ALONE = {name: [f"parallel.{setting}" for setting in settings] for name, settings in STRATEGIES.items()}
CONTINUED = {  # besides every strategy by itself
    "sharded optimizer": ["parallel.shard=optimizer"],
    "sharded gradients, numpy": ["parallel.shard=gradients", "model.engine=numpy", "training.accumulate=2"],
    "sharded parameters, fp16": ["parallel.shard=parameters", "training.precision=fp16_mixed"],
    "reproducible": ["training.reproducible=true"],
    "powersgd": ["parallel.compression=powersgd"],
    "muon": ["optimizer.name=muon", "parallel.shard=gradients"],
    "top_k to rank 0": ["parallel.strategy=central", "parallel.compression=top_k"],
    "overlapped gossip": ["parallel.strategy=gossip", "parallel.overlap=true"],
    "compressed gossip": ["parallel.strategy=gossip", "parallel.compression=int8"],
    "overlapped diloco": ["parallel.strategy=diloco", "parallel.overlap=true", "parallel.fragments=2"],
    "compressed local steps": ["parallel.strategy=local_sgd", "parallel.compression=sign"],
}


def job(run_dir: Path, steps: int, overrides: Iterable[str]) -> list[str]:
    averages = [SOON] if AVERAGING & {*overrides} else []
    return [*JOB, *averages, f"run.dir={run_dir}", f"training.max_steps={steps}", *overrides]


@pytest.fixture
def train(train_all: Callable, tmp_path: Path) -> Callable[..., dict[str, dict[str, Any]]]:
    """The summaries of some steps with each of several lists of overrides, by name.

    On three ranks; where they work in pairs, on four.
    """

    def train(runs: Mapping[str, Sequence[str]]) -> dict[str, dict[str, Any]]:
        folders = {name: tmp_path / str(number) for number, name in enumerate(runs)}
        jobs: dict[int, list[list[str]]] = {}  # by the number of ranks
        for name, overrides in runs.items():
            ranks = 4 if IN_PAIRS & {*overrides} else 3
            jobs.setdefault(ranks, []).append(job(folders[name], STEPS, overrides))
        for ranks, its in jobs.items():
            train_all(its, ranks=ranks, timeout=600)
        return {name: summary(folder) for name, folder in folders.items()}

    return train


def is_allowed(overrides: Sequence[str]) -> bool:
    names = [override.partition("=")[0] for override in overrides]
    try:
        load_job(None, overrides)
    except SettingsError:
        return False
    return len({*names}) == len(names)


def in_few_runs(name: str) -> dict[str, list[str]]:
    """Every option that a strategy allows, in a quarter of the runs: with as many others as go with it.

    But a kind of compression with every third strategy, since no two of them go together.
    """
    number = [*ALONE].index(name)
    left_out = {kind for turn, kind in enumerate(COMPRESSIONS) if (turn + number) % 3}
    runs: list[list[str]] = []
    for cell in cells():
        if cell.strategy == name and not cell.refusal and cell.option not in left_out:
            run = next((run for run in runs if is_allowed([*run, *OPTIONS[cell.option]])), None)
            if run is None:
                runs.append(run := [*ALONE[name]])
            run += OPTIONS[cell.option]
    return {" ".join(run): run for run in runs}


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ALONE)
def test_options_train_with_the_strategies_that_allow_them(train: Callable, strategy: str) -> None:
    trained = train(in_few_runs(strategy))
    assert trained
    for name, told in trained.items():
        assert (told["status"], told["steps"]) == ("completed", STEPS), name
        assert told["final"]["train_loss"] < 2.5, name  # a guess among ten digits has 2.303


def test_refusals_say_what_to_do_instead() -> None:
    refused = [cell for cell in cells() if cell.refusal]
    assert len(refused) > 50
    for cell in refused:
        assert any(word in cell.refusal for word in ("use ", "leave ", "omit ")), cell


def test_strategies_that_mean_the_same_step_come_to_the_same_loss(train: Callable) -> None:
    trained = train({name: [*ALONE[name], "model.engine=numpy"] for name in SAME_STEP_AS_ALL_REDUCE})
    losses = [told["final"]["train_loss"] for told in trained.values()]
    assert losses == pytest.approx([losses[0]] * len(losses), rel=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("name", ALONE | CONTINUED)
def test_a_run_in_two_parts_is_the_whole_run(train_all: Callable, tmp_path: Path, name: str) -> None:
    overrides = (ALONE | CONTINUED)[name]
    whole, parts = tmp_path / "whole", tmp_path / "parts"
    train_all([job(parts, STEPS // 2, overrides), job(parts, STEPS, [*overrides, "run.resume=auto"])], ranks=3)
    assert (summary(parts)["status"], summary(parts)["steps"]) == ("completed", STEPS)
    if name not in BY_CHANCE:
        train_all([job(whole, STEPS, overrides)], ranks=3)
        assert summary(parts)["weights_sha256"] == summary(whole)["weights_sha256"]
