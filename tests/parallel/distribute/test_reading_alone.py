"""What one rank can read of a split model without the other ranks. No loop sees only the parts of its rank."""

from __future__ import annotations

from contextlib import nullcontext
from math import inf, nan

import pytest
import torch
from torch import nn
from torch.testing import assert_close

import hpctrain
from hpctrain.errors import HpctrainError, ModelError, SettingsError

pytestmark = pytest.mark.mpi(min_size=2)

X = torch.arange(32, dtype=torch.float64).reshape(8, 4).sin()


def make():
    """A model of 48 weights."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 3, bias=False)).double()
    return model, torch.optim.Adam(model.parameters(), 0.1)


def backward(model, inputs=X):
    number, count = hpctrain.replica(model)
    inputs = inputs[number::count]
    hpctrain.forward_backward(model, lambda outputs, _: outputs.square().sum(), inputs, inputs)


def test_a_loop_that_asks_for_the_parts_of_its_rank_is_refused_on_all_ranks(group, monkeypatch):
    with pytest.raises(SettingsError, match="parts"):
        hpctrain.distribute(*make(), group=group, parts="local")
    monkeypatch.setenv("HPCTRAIN_PARTS", "local" if group.rank == 1 else "")
    with pytest.raises(SettingsError, match="rank 1: HPCTRAIN_PARTS=local is not supported"):
        hpctrain.distribute(*make(), group=group)


@pytest.mark.most_ranks(2)
def test_every_stage_knows_which_weights_are_finite(group):
    def checks(module):
        tests = (lambda p: p.isfinite().all(), lambda p: torch.isnan(p.data).any(), lambda p: (~p.isinf()).all())
        return [bool(test(p)) for p in module.parameters() for test in tests]

    model, optimizer = hpctrain.distribute(*make(), group=group, pipeline=2)
    serial, _ = make()
    backward(model)
    assert checks(model) == checks(serial)
    for module in (model, serial):
        module[0].bias.data[1] = inf
        module[2].weight.data[0, 0] = nan
    with pytest.raises(ModelError, match="needs the values"):
        checks(model)
    optimizer.step()
    assert checks(model) == checks(serial)
    with pytest.raises(ModelError, match="needs the values"):
        [bool(p[-1].isfinite().all()) for p in model.parameters()]
    hpctrain.load_state_dict(model, None, {"model": make()[0].state_dict()})
    assert checks(model) == checks(make()[0])
    with hpctrain.consensus(model):
        model.load_state_dict(serial.state_dict())
    assert checks(model) == checks(serial)
    hpctrain.close(model)


@pytest.mark.most_ranks(2)
def test_one_rank_reads_frozen_weights_unless_they_are_many(apart, monkeypatch):
    results = []
    for are_many in (False, True):
        if are_many:
            monkeypatch.setattr("hpctrain.sharding.torch_sharded_buckets._WHOLE_BYTES", 1000)
        torch.manual_seed(0)
        model = nn.Sequential(nn.Embedding(2000, 64).requires_grad_(False), nn.Linear(64, 3))
        expected = model[0].weight[7].bfloat16()
        optimizer = torch.optim.Adam(model[1].parameters())
        hpctrain.distribute(model, optimizer, group=apart, shard="parameters", precision="bf16_mixed")
        model(torch.arange(4)).sum().backward()
        optimizer.step()
        results.append(hpctrain.state_dict(model))
        message = "hpctrain.consensus" if apart.rank == 1 else "different collectives"
        with pytest.raises(HpctrainError, match=message) if are_many else nullcontext():
            if apart.rank == 1:
                assert_close(model[0](torch.tensor(7)), expected)
            apart.all_reduce(torch.zeros(1))
        hpctrain.close(model)
    assert_close(results[0], results[1], rtol=0, atol=0)
