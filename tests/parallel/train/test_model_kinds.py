"""Every kind of model trains on all ranks as on one, and with our own layers as with torch's."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from support.short_run import train

from hpctrain.launch.world import World

TEXT = ("data.source=stdlib", "data.context=12", "model.width=6")
KINDS = {
    "autoencoder": ("model.kind=autoencoder", "model.hidden=[9,5]", "model.noise=0.3", "parallel.shard=optimizer"),
    "gan": (
        "model.kind=gan",
        "model.hidden=[9]",
        'optimizer.lr_factors={"*.discriminator.*"=0.5}',
        "parallel.shard=gradients",
    ),
    "rnn": ("model.kind=rnn", "model.hidden=[9,7]", "model.dropout=0.2"),
    "lstm": ("model.kind=lstm", "model.hidden=[9]", *TEXT),
    "tree_lstm": ("model.kind=tree_lstm", "model.width=6", "data.source=functions", "data.context=12"),
    "experts": (
        "model.kind=transformer",
        "model.layers=2",
        "model.heads=2",
        "model.experts=3",
        "model.capacity=1",
        *TEXT,
    ),
}


@pytest.mark.many_cases
@pytest.mark.parametrize("kind", KINDS)
def test_metrics_are_those_of_one_rank_and_of_the_other_engine(
    world: World, tmp_path: Path, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hpctrain.data.sources.stdlib._MODULES", {"argparse", "ast", "random"})  # to read less
    alone = replace(world, group=world.group.alone())
    expected = train(alone, tmp_path / "alone", *KINDS[kind], "model.engine=numpy")
    for engine in ("numpy", "torch"):
        found = train(world, tmp_path / engine, *KINDS[kind], f"model.engine={engine}")
        assert found == pytest.approx(expected, rel=1e-9), engine
