"""A rank's RSS and page table have the shared pages that it uses, not those of the whole node."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch

from hpctrain import Group
from hpctrain.parallel.plan import Plan

NUM_BYTES = 12 * 2**20


def shared_rss() -> int:
    return int(re.findall(r"RssShmem:\s*(\d+)", Path("/proc/self/status").read_text())[0]) * 1024


@pytest.mark.mpi(min_size=2)
def test_a_rank_maps_its_own_segment_and_its_slices_of_the_others(group: Group) -> None:
    node, before = group.node_comm, shared_rss()
    segments = node.shared_memory(NUM_BYTES)
    assert shared_rss() - before < 1.25 * NUM_BYTES
    length = NUM_BYTES // node.size
    assert not any(segment[node.rank * length :][:length].any() for segment in segments)
    assert shared_rss() - before < 2.25 * NUM_BYTES


@pytest.mark.mpi(min_size=2)
def test_buckets_grow_with_the_ranks_of_a_node(group: Group, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hpctrain.parallel.plan.SLICE_BYTES", 2**22)
    model = torch.nn.Linear(2, 2)
    for asked, expected in ((None, group.nodes.num_leaders * 2**22), (1000, 1000)):
        plan = Plan.build(group, model, torch.optim.SGD(model.parameters()), bucket_bytes=asked)
        assert plan.bucket_bytes == expected
        plan.close()
