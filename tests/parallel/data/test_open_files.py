"""The number of open files does not grow with the number of buckets or of shared arrays."""

from __future__ import annotations

import os
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from support.several_nodes import SeveralNodes

import hpctrain
from hpctrain import Group
from hpctrain.parallel import memory

STRATEGIES: dict[str, dict[str, Any]] = {
    "node_shared": {"gradient_sync": "node_shared"},
    "compressed": {"compression": "top_k"},
    "replicated": {"gradient_sync": "replicated"},
    "shard_optimizer": {"shard": "optimizer"},
    "shard_gradients": {"shard": "gradients", "read_gradients": False},
    "shard_parameters": {"shard": "parameters", "read_gradients": False},
    "servers": {"strategy": "parameter_server"},
    "hogwild": {"strategy": "hogwild"},
    "gossip": {"strategy": "gossip", "topology": "ring"},
    "diloco": {"strategy": "diloco", "sync_every": 1},
}
NUM_BUCKETS = 24


def num_open() -> int:
    return len(os.listdir("/proc/self/fd"))


def open_in_training(group: Group, num_buckets: int, strategy: dict[str, Any]) -> int:
    model = torch.nn.Sequential(*(torch.nn.Linear(4, 4, bias=False) for _ in range(num_buckets)))
    optimizer = torch.optim.Adam(model.parameters())
    hpctrain.distribute(model, optimizer, group=group, bucket_bytes=64, **strategy)
    model(torch.ones(2, 4)).sum().backward()
    optimizer.step()
    found = num_open()
    hpctrain.close(model)
    return found


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("num_nodes", [1, 2])
@pytest.mark.parametrize("strategy", STRATEGIES.values(), ids=STRATEGIES)
@pytest.mark.many_cases
def test_buckets_hold_no_files(group: Group, strategy: dict[str, Any], num_nodes: int) -> None:
    nodes = Group(SeveralNodes(group.comm, num_nodes))
    few, many = (open_in_training(nodes, num_buckets, strategy) for num_buckets in (2, NUM_BUCKETS))
    nodes.close()
    assert many - few < NUM_BUCKETS // 4  # MPI may open a few of its own


@pytest.mark.mpi(min_size=2)
def test_the_shared_state_of_several_buckets_is_allocated_together(group, monkeypatch):
    """Ranks meet several times for each allocation."""
    models = [torch.nn.ParameterList(torch.zeros(length) for length in (5000, 1, 1024, 70_000) * 5) for _ in range(2)]
    optimizers = [torch.optim.Adam(model.parameters(), fused=True) for model in models]
    hpctrain.distribute(models[0], optimizers[0], group=group, bucket_bytes=4, gradient_sync="node_shared")
    shared_segments = Mock(wraps=memory.shared_segments)
    monkeypatch.setattr(memory, "shared_segments", shared_segments)
    for model, optimizer in zip(models, optimizers, strict=True):
        sum((number + 1) * weights.sum() for number, weights in enumerate(model)).backward()
        optimizer.step()
    assert shared_segments.call_count == 1 + 2 * 2  # the step counts, and two moments for 16 and for 4 buckets
    torch.testing.assert_close(*(optimizer.state_dict()["state"] for optimizer in optimizers))
    hpctrain.close(models[0])


@pytest.mark.parametrize("per", ["rank", "node"])
def test_shared_arrays_hold_no_files(group: Group, per: str) -> None:
    group.shared_array(1, per=per)
    before = num_open()
    arrays = [group.shared_array(3, per=per) for _ in range(20)]
    assert num_open() <= before
    assert not np.any(arrays)


@pytest.mark.mpi(min_size=2)
def test_buckets_between_nodes_share_the_memory_of_their_marks(group: Group, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hpctrain.parallel.data.gradient_sync.node_shared._MARKS", 2)
    nodes = Group(SeveralNodes(group.comm))
    model = torch.nn.ParameterList(torch.zeros(16) for _ in range(5))
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    hpctrain.distribute(model, optimizer, group=nodes, bucket_bytes=64, gradient_sync="node_shared")
    for _ in range(2):
        optimizer.zero_grad()
        sum((number + group.rank) * weights.sum() for number, weights in enumerate(model)).backward()
        optimizer.step()
    hpctrain.close(model)
    nodes.close()
    for number, weights in enumerate(model):
        torch.testing.assert_close(weights.detach(), torch.full((16,), 1.0 - 2 * number - group.size))
