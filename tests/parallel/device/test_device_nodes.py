"""Hybrid sharding, and sums within nodes: the numbers of one process, over MPI and by a transport."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
import torch
from support.saved_state import SavedState
from support.several_nodes import SeveralNodes
from torch import nn
from torch.nn.utils import clip_grad_norm_
from torch.testing import assert_close

import hpctrain
from hpctrain import Group
from hpctrain.optim.torch_muon import Muon
from hpctrain.parallel.registry import synchronizer_of

pytestmark = [pytest.mark.mpi(min_size=3), pytest.mark.many_cases]

CPU = torch.device("cpu")
each_shard = pytest.mark.parametrize("shard", ["optimizer", "gradients", "parameters"])
each_sender = pytest.mark.parametrize(
    "way",
    [
        {"strategy": "central"},
        {"strategy": "parameter_server", "num_servers": 3, "keys": "hash"},
        {"strategy": "parameter_server", "dedicated_servers": True},
        {"shard": "optimizer"},
    ],
    ids=["central", "servers", "dedicated", "all_reduce"],
)


@pytest.fixture(scope="module", params=["mpi", "transport"])
def nodes(group: Group, request: pytest.FixtureRequest) -> Iterator[Group]:
    """Two nodes that take ranks in turn; of three ranks one has two."""
    path = "staged" if request.param == "mpi" else group.device_path
    placed = Group(SeveralNodes(group.comm.split(0, group.rank)), device_path=path, parent=group)
    yield placed
    placed.close()


class Training:
    """By default that of one process."""

    def __init__(self, group: Group | None = None, device: Any = CPU, *, muon: bool = False, **settings: Any) -> None:
        torch.manual_seed(0)
        layers = nn.Linear(5, 262), nn.Tanh(), nn.Linear(262, 257), nn.Tanh(), nn.Linear(257, 3)
        self.model = nn.Sequential(*layers).to(device, torch.float64)
        weights = [*self.model.parameters()]
        self.optimizer: Any = torch.optim.AdamW(weights, lr=0.01, eps=0.01)
        if muon:
            options: Any = {"lr": 0.01, "momentum": 0.9, "betas": (0.9, 0.99), "eps": 0.01, "weight_decay": 0.1}
            self.optimizer = Muon(weights[::2], weights[1::2], **options)
        self.inputs, self.is_distributed = torch.randn(24, 5, dtype=torch.float64).to(device), bool(group)
        if group:
            hpctrain.distribute(self.model, self.optimizer, group=group, example_inputs=self.inputs[:2], **settings)
            self.synchronizer = synchronizer_of(self.model, "")
            plan = self.synchronizer.plan
            self.inputs = self.inputs.chunk(plan.num_readers)[plan.axes["data"].rank % plan.num_readers]

    def backward(self) -> list[torch.Tensor]:
        self.optimizer.zero_grad()
        if self.is_distributed and self.synchronizer.division.has_stage:
            hpctrain.forward_backward(
                self.model, lambda x, y: (x - y).square().mean(1), self.inputs, self.inputs[:, :3]
            )
            return []
        (self.model(self.inputs) - self.inputs[:, :3]).square().mean().backward()
        return [p.grad.clone().cpu() for p in self.model.parameters()]

    def state(self) -> Any:
        state = hpctrain.state_dict(self.model, self.optimizer)
        return state["model"], state["optimizer"]["state"]


def assert_same_steps(ours: Training, alone: Training) -> None:
    for _ in range(2):
        found, expected = ours.backward(), alone.backward()
        if not ours.synchronizer.division.has_stage:
            assert_close(found, expected)
        norm = clip_grad_norm_(alone.model.parameters(), 0.5)
        assert hpctrain.gradient_norm(ours.model) == pytest.approx(float(norm), rel=1e-10)
        assert_close(clip_grad_norm_(ours.model.parameters(), 0.5).cpu(), norm)
        ours.optimizer.step()
        alone.optimizer.step()
    assert_close(ours.state(), alone.state())


@each_shard
@pytest.mark.parametrize("shard_group", ["node", "all", 1, 2])
def test_shard_groups_train_like_one_process(nodes: Group, device: Any, shard: str, shard_group: Any) -> None:
    options: Any = {"shard": shard, "shard_group": shard_group, "read_gradients": False}
    if nodes.size % 2 and (shard_group == 2 or (shard_group == "node" and nodes.device_path != "staged")):
        with pytest.raises(hpctrain.SettingsError, match=f"shard_group={shard_group}.* divisor of {nodes.size}"):
            Training(nodes, device, **options)
        return
    ours, alone = Training(nodes, device, **options), Training()
    copies = {"node": 2, "all": 1}.get(shard_group) or nodes.size // shard_group
    owned = ours.synchronizer.plan.partition.owned(2**16, 8)
    assert sum(nodes.comm.gather_objects(owned.stop - owned.start)) == copies * 2**16
    assert_same_steps(ours, alone)
    other = Training(nodes, device, shard=shard, shard_group=1 if nodes.size % 2 else "node")
    other.synchronizer.state.load_full_state(SavedState.of(nodes, ours.synchronizer))
    assert ours.synchronizer.state.weights_sha256() == other.synchronizer.state.weights_sha256()
    assert_same_steps(other, alone)
    for training in (ours, other):
        hpctrain.close(training.model)


@pytest.mark.mpi(min_size=4)
@each_shard
@pytest.mark.parametrize("beside", ["muon", "pipeline", "tensor"])
def test_shard_groups_beside_other_options(nodes: Group, device: Any, shard: str, beside: str) -> None:
    options: dict[str, Any] = {"muon": True, "shard_group": 2}
    if beside != "muon":
        options = {beside: 2, "shard_group": nodes.size // 4, "order": ["tensor"]}
    if beside == "tensor":
        options["placements"] = {"0": hpctrain.column(), "2": hpctrain.row()}
    ours = Training(nodes, device, shard=shard, **options)
    assert ours.synchronizer.plan.partition.num_groups > 1
    assert_same_steps(ours, Training(muon=beside == "muon"))
    hpctrain.close(ours.model)


@each_sender
@pytest.mark.parametrize("compression", ["none", "random_k"])
def test_sums_of_nodes_train_like_one_process(nodes: Group, device: Any, way: Any, compression: str) -> None:
    lossless = {} if compression == "none" else {"compression": compression, "compression_ratio": 1.0}
    ours = Training(nodes, device, **way, **lossless)
    assert_same_steps(ours, Training())
    hpctrain.close(ours.model)


@each_sender
def test_errors_of_single_ranks_become_those_of_nodes(group: Group, nodes: Group, device: Any, way: Any) -> None:
    """`random_k` is linear, so it does not matter who compresses."""
    options = {**way, "compression": "random_k", "compression_ratio": 0.3, "bucket_bytes": 4000}
    by_rank, by_node = Training(group, device, **options), Training(nodes, device, **options)
    by_rank.backward()
    by_node.synchronizer.plan.load_state(by_rank.synchronizer.plan.state(), by_rank=True)
    assert_close(by_node.backward(), by_rank.backward())
    state = by_node.synchronizer.plan.state()
    num_errors = sum(np.size(state[name]) for name in state if name.endswith("/residual"))
    assert sum(nodes.comm.gather_objects(num_errors)) == 2 * sum(p.numel() for p in by_node.model.parameters())


def test_payloads_that_exceed_dense_gradients_are_named(group: Group, device: Any) -> None:
    with warnings.catch_warnings(record=True) as told:
        warnings.simplefilter("always")
        ours = Training(group, device, compression="top_k", compression_ratio=1.0)
    expected = f"top_k saves no bytes between {group.size} ranks, only up to 1"
    assert any(expected in str(warning.message) for warning in told) == (group.rank == 0)
    assert_same_steps(ours, Training())


def test_sixteen_bits_of_many_ranks(nodes: Group, device: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hpctrain.compress.half._MOST_PEERS", 0)
    monkeypatch.setattr("hpctrain.compress.half.prefers_ring", lambda *_: False)
    ours = Training(nodes, device, compression="fp16", gradient_sync="replicated")
    for found, expected in zip(ours.backward(), Training().backward(), strict=True):
        assert 0 < (found - expected).norm() < 2**-9 * expected.norm()


@pytest.mark.mpi(min_size=4)
@each_shard
def test_shard_groups_sum_several_passes_in_mixed_precision(nodes: Group, device: Any, shard: str) -> None:
    """All these numbers are exact in bfloat16."""
    model = nn.Linear(300, 257, bias=False).to(device)
    optimizer, before = torch.optim.SGD(model.parameters(), lr=1.0), nn.init.ones_(model.weight).detach().cpu().clone()
    options: Any = {"precision": "bf16_mixed", "accumulate_batches": 2, "read_gradients": False}
    hpctrain.distribute(model, optimizer, group=nodes, shard=shard, shard_group="node", **options)
    inputs = torch.arange(300.0) % 7
    for _ in range(2):
        model((inputs * nodes.rank).to(device)).sum().backward()
    optimizer.step()
    assert torch.equal(hpctrain.state_dict(model, optimizer)["model"]["weight"], before - inputs * (nodes.size - 1))
    hpctrain.close(model)
