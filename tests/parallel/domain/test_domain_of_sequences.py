"""Ranks that share out the positions of sequences train as one process does."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from support.short_run import train as run

from benchmarks.compositions.rank import train
from hpctrain.launch.world import World

ROUNDING = 1e-10  # float64, through the quotients of AdamW
SMALL = ("model.layers=2", "model.width=24", "model.heads=12")


@pytest.mark.mpi(min_size=2)
@pytest.mark.many_cases
@pytest.mark.parametrize(
    ("engine", "model"),
    [
        ("torch", ["model.kv_heads=2"]),
        ("numpy", ["model.kv_heads=1"]),
        ("cupy", ["model.tied=true"]),
    ],
    ids=str,
)
def test_sequences_in_parts_train_as_whole_ones(world: World, text: Path, engine: str, model: list[str]) -> None:
    """Dropout, clipped gradients and the norm are those of one process too."""
    size = world.group.size
    job = [*SMALL, f"model.engine={engine}", *model]
    serial = train(replace(world, group=world.group.alone()), text, job)
    meshes = [[f"parallel.domain={size}", "parallel.gradient_sync=replicated", "training.accumulate=3"]]
    if size % 2 == 0 and size > 2:
        meshes = [
            *meshes,
            ["parallel.domain=2", "parallel.order=['data', 'domain']", "parallel.shard=optimizer"],
            ["parallel.domain=2", "parallel.tensor=2"],
            ["parallel.domain=2", "parallel.pipeline=2", "parallel.cut=[4]"],
        ]
    for settings in meshes:
        assert train(world, text, [*job, *settings]).difference(serial) < ROUNDING, settings


@pytest.mark.mpi(min_size=2)
@pytest.mark.many_cases
def test_ranks_evaluate_sequences_together(world: World, text: Path) -> None:
    job = (
        "model.kind=transformer",
        "data.source=text",
        f"data.path={text}",
        "data.context=6",
        "data.test_fraction=0.2",
    )
    expected = run(replace(world, group=world.group.alone()), text.parent / "alone", *job, *SMALL)
    found = run(world, text.parent / "together", *job, *SMALL, f"parallel.domain={world.group.size}")
    assert found == pytest.approx(expected, rel=1e-12)
