"""Loops that expect the parts of their rank: with `parts="local"`, and where they work without it."""

from __future__ import annotations

from contextlib import nullcontext
from copy import deepcopy
from math import inf, nan

import pytest
import torch
from support.runs_on_ranks import on_ranks  # noqa: F401
from torch import nn
from torch.testing import assert_close

import hpctrain
from hpctrain.errors import HpctrainError, ModelError, SettingsError
from hpctrain.parallel.registry import synchronizer_of

pytestmark = pytest.mark.mpi(min_size=2)

X = torch.arange(32, dtype=torch.float64).reshape(8, 4).sin()
PLACED = {"placements": {"0": hpctrain.column(), "2": hpctrain.row()}, "example_inputs": (X[:2],)}
on_both_axes = pytest.mark.parametrize("axis", ["tensor", "pipeline"])


def make():
    """A model of 48 weights."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 3, bias=False)).double()
    return model, torch.optim.Adam(model.parameters(), 0.1)


def divided(group, axis, **options):
    mesh = {"tensor": 2, **PLACED} if axis == "tensor" else {"pipeline": 2}
    return hpctrain.distribute(*make(), group=group, **mesh, **options)


def backward(model, inputs=X):
    number, count = hpctrain.replica(model)
    inputs = inputs[number::count]
    hpctrain.forward_backward(model, lambda outputs, _: outputs.square().sum(), inputs, inputs)


def step(model, optimizer):
    optimizer.zero_grad()
    backward(model)
    optimizer.step()


def part_of(tensors, axis, number):
    """What the first or second rank of an axis has of these tensors, by the names of their parameters."""
    if axis == "pipeline":
        return {name: x for name, x in tensors.items() if name.startswith("02"[number])}
    return {name: x.chunk(2, int(name == "2.weight"))[number] for name, x in tensors.items()}


@pytest.mark.most_ranks(2)
@on_both_axes
def test_each_rank_sees_its_parts_and_may_read_them_alone(group, axis, monkeypatch):
    monkeypatch.setenv("HPCTRAIN_PARTS", "local")
    model, optimizer = divided(group, axis)
    serial, serial_optimizer = make()
    assert group.all_reduce(torch.tensor(sum(p.numel() for p in model.parameters()))) == 48
    assert {*optimizer.param_groups[0]["params"]} == {*model.parameters()}
    serial(X).square().sum().div(8).backward()
    if axis == "tensor":
        assert_close(model[0](X), serial[0](X).chunk(2, 1)[group.rank])
        model(X).square().sum().div(8).backward()
    else:
        backward(model)
    if group.rank == 1:
        expected = part_of({name: p.grad for name, p in serial.named_parameters()}, axis, 1)
        assert_close({name: p.grad.clone() for name, p in model.named_parameters()}, expected)
    with pytest.raises(ModelError, match=r'parts="local".*clip_norm'):
        nn.utils.clip_grad_norm_(model.parameters(), 0.01)
    optimizer.step()
    serial_optimizer.step()
    if group.rank == 0:
        assert_close(model.state_dict(), part_of(serial.state_dict(), axis, 0))
        moments = {name: serial_optimizer.state[p]["exp_avg"] for name, p in serial.named_parameters()}
        assert_close([state["exp_avg"] for state in optimizer.state.values()], [*part_of(moments, axis, 0).values()])
    with hpctrain.consensus(model):
        if group.rank == 0:
            assert_close(model.state_dict(), serial.state_dict())
    state = hpctrain.state_dict(model, optimizer)
    assert_close(state["model"], serial.state_dict())
    assert_close(state["optimizer"]["state"], serial_optimizer.state_dict()["state"])
    hpctrain.close(model)


@pytest.mark.slow
@on_both_axes
@pytest.mark.parametrize("shard", ["none", "gradients"])
def test_replicas_see_their_part_of_the_mean_gradient(group, axis, shard):
    ranks = group.split(int(group.rank < group.size // 2 * 2), group.rank)
    if ranks.size > 1:
        model, _ = divided(ranks, axis, parts="local", shard=shard)
        serial, _ = make()
        serial(X).square().sum().div(8).backward()
        backward(model)
        number = synchronizer_of(model, "test").plan.axes[axis].rank
        expected = part_of({name: p.grad for name, p in serial.named_parameters()}, axis, number)
        assert_close({name: p.grad.clone() for name, p in model.named_parameters()}, expected)
        assert_close([p.grad.norm() for p in model.parameters()], [x.norm() for x in expected.values()])
        hpctrain.close(model)
    ranks.close()


@pytest.mark.slow
@pytest.mark.most_ranks(2)
@on_both_axes
def test_a_run_is_resumed_with_either_value_and_gives_the_same_bits(group, folder, axis):
    def script(name, parts, num_steps):
        settings = "run.curves=false", "run.progress=none", f"training.max_steps={num_steps}"
        with hpctrain.Run("test", *settings, dir=folder / name) as run:
            model, optimizer = divided(run.world, axis, parts=parts, clip_norm=0.1)
            run.track(model=model, optimizer=optimizer)
            first_step = run.num_steps
            for _ in run.epochs(6):
                step(model, optimizer)
                run.step()
            state = hpctrain.state_dict(model, optimizer)
            return first_step, state["model"], state["optimizer"]["state"]

    script("mixed", "local", 2)
    assert script("mixed", "whole", 4)[0] == 2
    first_step, *resumed = script("mixed", "local", 6)
    assert first_step == 4
    assert_close(resumed, script("whole", "whole", 6)[1:], rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.most_ranks(2)
@on_both_axes
def test_states_are_loaded_and_a_closed_model_is_distributed_again(group, axis):
    model, optimizer = divided(group, axis, parts="local")
    container = nn.ModuleDict({"inner": model})
    step(model, optimizer)
    whole = hpctrain.state_dict(container, optimizer)
    local = deepcopy((model.state_dict(), optimizer.state_dict()))
    step(model, optimizer)
    expected = hpctrain.state_dict(model)
    model.load_state_dict(local[0])
    optimizer.load_state_dict(local[1])
    step(model, optimizer)
    assert_close(hpctrain.state_dict(model), expected, rtol=0, atol=0)
    hpctrain.load_state_dict(container, optimizer, whole)
    hpctrain.close(model)
    assert {*optimizer.state} == {*container.parameters()}
    model, optimizer = hpctrain.distribute(model, optimizer, group=group)
    step(model, optimizer)
    assert_close(hpctrain.state_dict(model), expected)
    hpctrain.close(model)


@pytest.mark.most_ranks(2)
def test_hooks_get_the_rows_of_their_rank(group):
    torch.manual_seed(0)
    model, images = nn.Sequential(nn.Conv2d(1, 2, 3, padding=1), nn.Tanh()), torch.randn(2, 1, 4, 4)
    expected, seen = model(images).chunk(2, 2)[group.rank], []
    optimizer = torch.optim.SGD(model.parameters())
    hpctrain.distribute(model, optimizer, group=group, domain=2, example_inputs=(images,), parts="local")
    model[1].register_forward_hook(lambda _layer, _inputs, output: seen.append(output.detach()))
    backward(model, images)
    assert_close(seen, [expected])
    hpctrain.close(model)


def test_wrong_and_different_values_are_refused_on_all_ranks(group, monkeypatch):
    with pytest.raises(SettingsError, match="parts='own': use"):
        hpctrain.distribute(*make(), group=group, parts="own")
    monkeypatch.setenv("HPCTRAIN_PARTS", "1" if group.rank == 1 else "")
    with pytest.raises(SettingsError, match="rank 1: HPCTRAIN_PARTS='1': use"):
        hpctrain.distribute(*make(), group=group)
    monkeypatch.setenv("HPCTRAIN_PARTS", "local" if group.rank == 1 else "")
    with pytest.raises(ModelError, match=r"HPCTRAIN_PARTS\) is .*'local'"):
        hpctrain.distribute(*make(), group=group)
    hpctrain.close(hpctrain.distribute(*make(), group=group, parts="whole")[0])


@pytest.mark.most_ranks(2)
def test_by_default_every_stage_knows_which_weights_are_finite(group):
    def checks(module):
        tests = (lambda p: p.isfinite().all(), lambda p: torch.isnan(p.data).any(), lambda p: (~p.isinf()).all())
        return [bool(test(p)) for p in module.parameters() for test in tests]

    model, optimizer = divided(group, "pipeline")
    serial, _ = make()
    backward(model)
    assert checks(model) == checks(serial)
    for module in (model, serial):
        module[0].bias.data[1] = inf
        module[2].weight.data[0, 0] = nan
    with pytest.raises(ModelError, match="HPCTRAIN_PARTS=local"):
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
    for parts, are_many in (("whole", False), ("local", True), ("whole", True)):
        if are_many:
            monkeypatch.setattr("hpctrain.sharding.torch_sharded_buckets._WHOLE_BYTES", 1000)
        torch.manual_seed(0)
        model = nn.Sequential(nn.Embedding(2000, 64).requires_grad_(False), nn.Linear(64, 3))
        expected = model[0].weight[7].bfloat16()
        optimizer = torch.optim.Adam(model[1].parameters())
        hpctrain.distribute(model, optimizer, group=apart, shard="parameters", precision="bf16_mixed", parts=parts)
        model(torch.arange(4)).sum().backward()
        optimizer.step()
        results.append(hpctrain.state_dict(model))
        if parts == "local":
            assert not any(optimizer.state.values())
        is_refused = are_many and parts == "whole"
        message = "HPCTRAIN_PARTS=local" if apart.rank == 1 else "different collectives"
        with pytest.raises(HpctrainError, match=message) if is_refused else nullcontext():
            if apart.rank == 1:
                assert_close(model[0](torch.tensor(7)), expected)
            apart.all_reduce(torch.zeros(1))
        hpctrain.close(model)
    assert_close(results[:2], results[1:], rtol=0, atol=0)
