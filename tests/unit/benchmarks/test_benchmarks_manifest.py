"""The manifest of a large model on many ranks is small, and has every part."""

from __future__ import annotations

import json
from math import prod

import pytest

from benchmarks.manifest.simulated import SHAPES, shards_by_rank, written_by_rank
from hpctrain.checkpoint import cuts, manifest


@pytest.mark.parametrize("ranks", [63, pytest.param(1024, marks=pytest.mark.slow)])
def test_seven_billion_weights_take_less_than_5_mb_for_1024_ranks(ranks: int) -> None:
    assert sum(map(prod, SHAPES.values())) == 6_738_415_616
    files = {file: entry for written in written_by_rank(ranks) for file, entry in written.entries.items()}
    encoded = manifest.encode(manifest.build(1, 1, files))
    assert len(encoded) < 5e6 * ranks / 1024
    arrays = cuts.stored_arrays(json.loads(encoded))
    assert len(arrays) == 4 * len(SHAPES)
    assert all(stored.num_stored == prod(stored.shape) for stored in arrays.values())
    for shard in next(shards_by_rank(ranks))["model"]:
        assert arrays[shard.name].parts_for(shard.slices) == [(shard.slices, 0)]
