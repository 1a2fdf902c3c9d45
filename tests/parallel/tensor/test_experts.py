"""Ranks that share out the experts of a transformer train as one process does."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from support.short_run import train as run

import hpctrain
from benchmarks.compositions.rank import train
from hpctrain.errors import NonFiniteLossError, SettingsError
from hpctrain.launch.world import World

ROUNDING = 1e-12
SMALL = (
    "model.layers=2",
    "model.width=8",
    "model.heads=2",
    "model.capacity=1",  # some tokens find no place
    "optimizer.name=momentum",
    "optimizer.lr=0.1",
    "training.batch_size=55",  # of 111 samples: in the last batch is one, and only one rank has it
)

MODEL = ("model.kind=transformer", "model.engine=numpy", "data.source=text", "data.context=6")


@pytest.mark.mpi(min_size=2)
@pytest.mark.many_cases
@pytest.mark.parametrize("engine", ["torch", "numpy", "cupy"])
def test_experts_on_other_ranks_train_as_those_of_one_process(world: World, text: Path, engine: str) -> None:
    """Some ranks have more than others, and there are replicas of them where the number of ranks allows it."""
    size = world.group.size
    job = [*SMALL, f"model.engine={engine}", f"model.experts={size + 1}"]
    serial = train(replace(world, group=world.group.alone()), text, job)
    for degree, settings in (
        (size, ["parallel.gradient_sync=replicated", "training.accumulate=3"]),
        (2 if size % 2 == 0 else size, ["parallel.order=['data']"]),
        (2 if size % 2 == 0 else size, ["parallel.shard=parameters"]),
    ):
        found = train(world, text, [*job, *settings, f"parallel.experts={degree}"])
        assert found.difference(serial) < ROUNDING, (degree, settings)


@pytest.mark.mpi(min_size=2)
@pytest.mark.many_cases
def test_muon_changes_no_expert_by_the_others(world: World, text: Path) -> None:
    """Biases of several experts are no matrix."""
    job = [*SMALL, "model.engine=numpy", f"model.experts={world.group.size}", "optimizer.name=muon"]
    serial = train(replace(world, group=world.group.alone()), text, job)
    assert train(world, text, [*job, f"parallel.experts={world.group.size}"]).difference(serial) < 100 * ROUNDING


@pytest.mark.mpi(min_size=2)
@pytest.mark.many_cases
def test_ranks_evaluate_together(world: World, text: Path) -> None:
    """Also those that have no sample of the last batch."""
    job = [*MODEL, *SMALL, f"data.path={text}", "data.test_fraction=0.2", f"model.experts={world.group.size}"]
    expected = run(replace(world, group=world.group.alone()), text.parent / "alone", *job)
    found = run(world, text.parent / "together", *job, f"parallel.experts={world.group.size}")
    assert found == pytest.approx(expected, rel=1e-12)
    assert found["test_dropped_tokens"] > 0


@pytest.mark.mpi(min_size=2)
@pytest.mark.many_cases
@pytest.mark.filterwarnings("ignore:.* encountered in:RuntimeWarning")
def test_ranks_look_for_a_bad_sample_together(world: World, text: Path) -> None:
    """Some have a sample more than others."""
    job = [*MODEL, *SMALL, f"data.path={text}", "optimizer.lr=1e200", f"model.experts={world.group.size}"]
    with pytest.raises(NonFiniteLossError, match="the loss of step 2 "):
        run(world, text.parent / "bad", *job, f"parallel.experts={world.group.size}")


@pytest.mark.mpi(min_size=2)
@pytest.mark.many_cases
def test_a_loop_of_ones_own_has_no_experts_that_are_known(world: World) -> None:
    model = torch.nn.Linear(3, 2)
    optimizer = torch.optim.SGD(model.parameters())
    with pytest.raises(SettingsError, match=r"omit experts=\.\.\."):
        hpctrain.distribute(model, optimizer, group=world.group, experts=world.group.size)
