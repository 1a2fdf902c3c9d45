"""Every mesh of ranks, however replicas keep their state, trains as one process does, or says why not."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import groupby
from pathlib import Path

import pytest
import torch

from benchmarks.compositions.rank import SCHEDULES, STATES, Cell, Trained, cells, compare, train
from hpctrain.launch.world import World

ROUNDING = 1e-10  # float64, through the quotients of AdamW
SMALL = ("model.layers=2", "model.width=24", "model.heads=12")
POSSIBLE = [state for state in STATES if state != "node_shared" or not torch.cuda.is_available()]


@pytest.fixture(scope="module")
def serial(world: World, text: Path) -> Trained:
    return train(replace(world, group=world.group.alone()), text, ())


def cross_section(num_ranks: int) -> Iterator[Cell]:
    """Each mesh once, with another schedule and another state; test_domain_of_sequences.py has those of "domain"."""
    others = (cell for cell in cells(num_ranks) if cell.domain == 1 and cell.state in POSSIBLE)
    by_mesh = groupby(others, lambda cell: (cell.data, cell.pipeline, cell.tensor))
    for number, (_, its) in enumerate(by_mesh):
        every = [*its]
        yield every[(len(POSSIBLE) - 1) * number % len(every)]


@pytest.mark.mpi(min_size=2)
@pytest.mark.whole_launch  # two axes need four ranks
def test_every_mesh_trains_as_one_process(world: World, text: Path, serial: Trained) -> None:
    for cell in cross_section(world.group.size):
        assert compare(world, text, serial, cell) < ROUNDING, cell


@pytest.mark.slow
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("state", POSSIBLE)
@pytest.mark.parametrize("schedule", ["", *SCHEDULES])  # on emulated GPUs, all in one test could pass for a hang
def test_every_cell_trains_as_one_process(world: World, text: Path, serial: Trained, state: str, schedule: str) -> None:
    """`python -m benchmarks.compositions` shows them, also those of more ranks."""
    chosen = [cell for cell in cells(world.group.size) if (cell.state, cell.schedule) == (state, schedule)]
    assert chosen
    for cell in chosen:
        assert compare(world, text, serial, cell) < ROUNDING, cell


@pytest.mark.slow
@pytest.mark.mpi(min_size=2)
@pytest.mark.many_cases
@pytest.mark.parametrize("engine", ["torch", "numpy"])
def test_muon_gets_whole_matrices(world: World, text: Path, engine: str) -> None:
    """Wherever their parts are."""
    size = world.group.size
    factors = 'optimizer.lr_factors={"*bias"=3.0,"3.*"=0.5}'  # groups of their own
    job = ["optimizer.name=muon", f"model.engine={engine}", factors, *SMALL]
    serial = train(replace(world, group=world.group.alone()), text, job)
    for settings in (
        ["parallel.gradient_sync=replicated"],
        ["parallel.shard=gradients"],
        [f"parallel.pipeline={size}"],
        [f"parallel.tensor={2 if size % 2 == 0 else size}", "parallel.shard=optimizer"],
    ):
        assert train(world, text, [*job, *settings]).difference(serial) < 100 * ROUNDING, settings


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    ("settings", "tolerance"),
    [
        (["training.precision=bf16_mixed"], 0.04),
        (["training.precision=fp16_mixed"], 0.01),
        (["parallel.compression=fp16"], 0.001),
    ],
    ids=str,
)
def test_layers_in_parts_train_with_fewer_bits(world: World, text: Path, settings: list[str], tolerance: float) -> None:
    """As far from one process as fewer bits are."""
    job = ["training.dtype=float32", "optimizer.name=momentum", *SMALL]
    serial = train(replace(world, group=world.group.alone()), text, job)
    found = train(world, text, [*job, *settings, f"parallel.tensor={2 if world.group.size % 2 == 0 else 3}"])
    assert found.difference(serial) < tolerance
