"""A model that is closed is an ordinary one, on each rank by itself, and can be distributed again."""

from __future__ import annotations

import copy
import gc
import weakref
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from support import small_job
from support.leaks import check_nothing_is_left
from support.small_job import SAMPLES, global_batch, loss_of

import hpctrain
from hpctrain import Group
from hpctrain.layout.blocks import block
from hpctrain.nn.activation import Tanh
from hpctrain.nn.linear import Linear
from hpctrain.nn.loss import cross_entropy
from hpctrain.nn.sequential import Sequential
from hpctrain.optim.adam import Adam
from hpctrain.strategies.asynchronous_mode import Asynchronous

ONE_MODEL: dict[str, dict[str, Any]] = {  # each step is that of one rank with the whole batch
    "node_shared": {"gradient_sync": "node_shared"},
    "replicated": {"gradient_sync": "replicated"},
    "central": {"strategy": "central"},
    "servers": {"strategy": "parameter_server"},
    "shard_optimizer": {"shard": "optimizer"},
    "shard_gradients": {"shard": "gradients", "read_gradients": False},
    "shard_parameters": {"shard": "parameters", "read_gradients": False},
}
OTHERS: dict[str, dict[str, Any]] = {
    "asynchronous_servers": {"strategy": "parameter_server", "consistency": "asynchronous"},
    "hogwild": {"strategy": "hogwild"},
    "gossip": {"strategy": "gossip", "topology": "ring"},
    "overlapped_gossip": {"strategy": "gossip", "topology": "ring", "overlap": True},
    "local_sgd": {"strategy": "local_sgd", "sync_every": 2},
    "overlapped_diloco": {"strategy": "diloco", "sync_every": 2, "overlap": True},
}
STRATEGIES = {**ONE_MODEL, **OTHERS}


def make_model() -> torch.nn.Module:
    """With weights of several pages, statistics, and a weight that is not trained."""
    torch.manual_seed(0)
    layers = torch.nn.Linear(5, 640), torch.nn.Tanh(), torch.nn.BatchNorm1d(640), torch.nn.Linear(640, 3)
    layers[0].bias.requires_grad_(False)
    return torch.nn.Sequential(*layers).double()


def make(strategy: dict[str, Any], group: Group) -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    model = make_model()
    optimizer = torch.optim.Adam([its for its in model.parameters() if its.requires_grad], lr=1e-2)
    return hpctrain.distribute(model, optimizer, group=group, **strategy)


def train(model: torch.nn.Module, optimizer: torch.optim.Optimizer, steps: range, mine: slice = slice(None)) -> None:
    for step in steps:
        inputs, targets = global_batch(step, next(model.parameters()).dtype)
        optimizer.zero_grad()
        loss_of(model, inputs[mine], targets[mine]).backward()
        optimizer.step()


def hooks_of(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> int:
    held = [its._post_accumulate_grad_hooks for its in model.parameters()]
    held += [module._forward_pre_hooks for module in model.modules()]
    held += [module._forward_hooks for module in model.modules()]
    held += [value for name, value in vars(optimizer).items() if name.endswith("_hooks")]
    return sum(map(len, filter(None, held)))


def check_same_everywhere(group: Group, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
    state = [its.numpy().tobytes() for its in model.state_dict().values()]
    for _, kept in sorted(optimizer.state_dict()["state"].items()):
        state += [its.numpy().tobytes() for _, its in sorted(kept.items())]
    assert group.comm.gather_objects(state).count(state) == group.size


@pytest.mark.many_cases
@pytest.mark.parametrize("strategy", STRATEGIES.values(), ids=STRATEGIES)
def test_a_closed_model_has_what_training_has_come_to_and_goes_on_alone(nodes: Group, strategy: dict[str, Any]) -> None:
    model, optimizer = make(strategy, nodes)
    train(model, optimizer, range(3), block(SAMPLES, nodes.size, nodes.rank))
    with hpctrain.consensus(model):
        expected = copy.deepcopy(model.state_dict())
    hpctrain.close(model)
    torch.testing.assert_close(model.state_dict(), expected, rtol=0, atol=0)
    assert all(type(its) is torch.nn.Parameter and its.grad is None for its in model.parameters())
    assert hooks_of(model, optimizer) == 0
    assert len(optimizer.state) == 5, "the state of each trained parameter"
    check_same_everywhere(nodes, model, optimizer)
    with pytest.raises(hpctrain.ModelError, match=r"close\(\): this Sequential is not distributed"):
        hpctrain.close(model)

    if nodes.rank == 0:  # alone
        before = model[0].weight.detach().clone()
        train(model, optimizer, range(3, 5))
        assert not torch.equal(model[0].weight, before)
    others = nodes.comm.gather_objects(model[0].weight.detach().numpy().tobytes())
    assert len(set(others)) == min(2, nodes.size), "memory of its own"


@pytest.mark.many_cases
@pytest.mark.parametrize("strategy", ONE_MODEL.values(), ids=ONE_MODEL)
def test_the_optimizers_state_is_that_of_a_serial_run(nodes: Group, strategy: dict[str, Any]) -> None:
    serial = make_model()
    serial[2].eval()
    serial_optimizer = torch.optim.Adam([its for its in serial.parameters() if its.requires_grad], lr=1e-2)
    train(serial, serial_optimizer, range(5))
    model = make_model()
    model[2].eval()  # which would see only the samples of its rank
    optimizer = torch.optim.Adam([its for its in model.parameters() if its.requires_grad], lr=1e-2)
    hpctrain.distribute(model, optimizer, group=nodes, **strategy)
    train(model, optimizer, range(3), block(SAMPLES, nodes.size, nodes.rank))
    hpctrain.close(model)
    train(model, optimizer, range(3, 5))
    torch.testing.assert_close(model.state_dict(), serial.state_dict(), rtol=1e-9, atol=1e-11)
    torch.testing.assert_close(optimizer.state_dict(), serial_optimizer.state_dict(), rtol=1e-9, atol=1e-11)


@pytest.mark.parametrize("consistency", ["synchronous", "asynchronous"])
def test_state_that_servers_have_is_not_saved_as_none(group: Group, consistency: str) -> None:
    model, optimizer = make({"strategy": "parameter_server", "consistency": consistency}, group)
    train(model, optimizer, range(1))
    for call in (optimizer.state_dict, lambda: optimizer.load_state_dict({})):
        with pytest.raises(hpctrain.ModelError, match=r"the servers have the state .* Call hpctrain.state_dict"):
            call()
    hpctrain.close(model)
    assert len(optimizer.state_dict()["state"]) == 5


@pytest.mark.parametrize("precision", ["full", "bf16_mixed"])
def test_an_optimizer_of_whole_matrices_has_them(group: Group, precision: str) -> None:
    """Adafactor keeps numbers of the rows and columns of a matrix, and others of what is none."""
    models = [small_job.make_model().float() for _ in range(2)]
    optimizers = [torch.optim.Adafactor(its.parameters()) for its in models]
    hpctrain.distribute(models[1], optimizers[1], group=group, precision=precision)
    for model, optimizer in zip(models, optimizers, strict=True):
        train(model, optimizer, range(2))
        optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))
        train(model, optimizer, range(2, 3))
    hpctrain.close(models[1])
    states = [its.state_dict()["state"] for its in optimizers]
    shapes = [{kind: its.shape for kind, its in state[0].items()} for state in states]
    assert shapes[0] == shapes[1] == {"step": (), "row_var": (16, 1), "col_var": (1, 5)}
    rounding = 1e-5 if precision == "full" else 0.1
    torch.testing.assert_close(models[1].state_dict(), models[0].state_dict(), rtol=rounding, atol=rounding / 10)
    torch.testing.assert_close(states[1], states[0], rtol=rounding, atol=rounding / 10)


@pytest.mark.many_cases
@pytest.mark.parametrize("first", STRATEGIES.values(), ids=STRATEGIES)
def test_distributed_again_it_goes_on_as_a_new_one_from_there(group: Group, first: dict[str, Any]) -> None:
    mine = block(SAMPLES, group.size, group.rank)
    model, optimizer = make(first, group)
    train(model, optimizer, range(3), mine)
    hpctrain.close(model)
    new = make_model()
    new.load_state_dict(model.state_dict())
    new_optimizer = torch.optim.Adam([its for its in new.parameters() if its.requires_grad], lr=1e-2)
    new_optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    for its, trained_by in ((model, optimizer), (new, new_optimizer)):
        hpctrain.distribute(its, trained_by, group=group, strategy="all_reduce")
        train(its, trained_by, range(3, 6), mine)
    group.barrier()
    torch.testing.assert_close(model.state_dict(), new.state_dict(), rtol=0, atol=0)
    group.barrier()
    for its in (model, new):
        hpctrain.close(its)


def test_weights_of_16_bits_are_of_32_again(group: Group) -> None:
    """Those that are not trained have lost nothing, and are those of rank 0."""
    model = make_model().float()
    frozen = model[0].bias.clone()
    model[0].bias.data += group.rank
    optimizer = torch.optim.Adam([its for its in model.parameters() if its.requires_grad], lr=1e-2)
    before = {name: its.dtype for name, its in model.state_dict().items()}
    hpctrain.distribute(model, optimizer, group=group, precision="bf16_mixed")
    for _ in range(2):
        loss_of(model, global_batch(0)[0].bfloat16(), global_batch(0)[1]).backward()
        optimizer.step()
        optimizer.zero_grad()
    with torch.no_grad():
        model[3].bias.fill_(0.5)  # after the last step
    hpctrain.close(model)
    assert {name: its.dtype for name, its in model.state_dict().items()} == before
    assert torch.equal(model[0].bias, frozen)
    assert not torch.equal(model[0].weight, model[0].weight.bfloat16().float()), "the bits that the optimizer kept"
    assert model[3].bias.tolist() == [0.5] * 3
    train(model, optimizer, range(1))
    check_same_everywhere(group, model, optimizer)


def test_what_a_loop_has_changed_since_the_last_step_stays(group: Group) -> None:
    model, optimizer = make({"gradient_sync": "node_shared"}, group)
    train(model, optimizer, range(1))
    with torch.no_grad():
        model[3].weight.fill_(0.25)
        model[3].bias.data = torch.ones(3).double()
    hpctrain.close(model)
    assert model[3].weight.unique().tolist() == [0.25]
    assert model[3].bias.tolist() == [1.0] * 3


@pytest.mark.parametrize("name", ["node_shared", "replicated", "shard_gradients", "shard_parameters", "servers"])
def test_after_an_exception_in_a_pass_or_a_step(group: Group, name: str) -> None:
    """Also with gradients under way that no step has used."""

    def refuse(*_: Any) -> None:
        raise FloatingPointError("in the middle")

    for where in ("pass", "step", "between"):
        model, optimizer = make(STRATEGIES[name], group)
        train(model, optimizer, range(2))
        optimizer.zero_grad()
        if where == "pass":
            handle = model[0].weight.register_hook(refuse)
            with pytest.raises(FloatingPointError):
                loss_of(model, *global_batch(0)).backward()
            handle.remove()
        elif where == "step":
            handle = optimizer.register_step_post_hook(refuse)
            optimizer._optimizer_step_post_hooks.move_to_end(handle.id, last=False)  # pieces are in place
            loss_of(model, *global_batch(0)).backward()
            with pytest.raises(FloatingPointError):
                optimizer.step()
            handle.remove()
        else:
            loss_of(model, *global_batch(0)).backward()
        hpctrain.close(model)
        train(model, optimizer, range(2))
        check_same_everywhere(group, model, optimizer)


def test_optimizers_that_share_parameters_are_refused(group: Group) -> None:
    model = make_model()
    optimizers = [torch.optim.SGD([model[3].weight], lr=0.1), torch.optim.SGD([model[3].weight, model[3].bias], lr=0.1)]
    model[0].requires_grad_(False)
    model[2].requires_grad_(False)
    hpctrain.distribute(model, optimizers, group=group)
    with pytest.raises(hpctrain.ModelError, match="optimizers of this model share parameters"):
        hpctrain.close(model)
    loss_of(model, *global_batch(0)).backward()
    for optimizer in optimizers:
        optimizer.step()


def nn_model() -> Sequential:
    model = Sequential([Linear(np, 5, 640, "float64"), Tanh(np), Linear(np, 640, 3, "float64")])
    random = np.random.default_rng(0)
    for _, parameter in model.named_parameters():
        parameter.value[...] = random.normal(size=parameter.value.shape) / 8
    return model


def nn_train(model: Any, optimizer: Adam, steps: range, mine: slice = slice(None)) -> None:
    for step in steps:
        inputs, targets = (its.numpy()[mine] for its in global_batch(step))
        optimizer.zero_grad()
        model.backward(cross_entropy(np, model.forward(inputs), targets)[1] / len(inputs))  # of the mean
        optimizer.step()


@pytest.mark.many_cases
@pytest.mark.parametrize("name", [name for name in STRATEGIES if name != "shard_parameters"])
def test_a_model_without_torch(group: Group, name: str) -> None:
    serial = nn_model()
    serial_optimizer = Adam(serial.named_parameters(), lr=1e-2)
    nn_train(serial, serial_optimizer, range(5))
    model = nn_model()
    optimizer = Adam(model.named_parameters(), lr=1e-2)
    for start in (0, 2):
        hpctrain.distribute(model, optimizer, group=group, **STRATEGIES[name])
        nn_train(model, optimizer, range(start, start + 2), block(SAMPLES, group.size, group.rank))
        with hpctrain.consensus(model):
            expected = [its.value.copy() for _, its in model.named_parameters()]
        hpctrain.close(model)
        for (_, its), value in zip(model.named_parameters(), expected, strict=True):
            np.testing.assert_array_equal(its.value, value)
    nn_train(model, optimizer, range(4, 5))
    assert not model._before_backward
    assert not model._after_backward
    found = {name: its.value for name, its in model.named_parameters()} | optimizer.state_dict()
    if name in ONE_MODEL:
        wanted = {name: its.value for name, its in serial.named_parameters()} | serial_optimizer.state_dict()
        assert found.keys() == wanted.keys()
        for key, value in wanted.items():
            np.testing.assert_allclose(found[key], value, rtol=1e-9, atol=1e-12)
    told = [np.asarray(value).tobytes() for value in found.values()]
    assert group.comm.gather_objects(told).count(told) == group.size


@pytest.mark.many_cases
@pytest.mark.parametrize("strategy", STRATEGIES.values(), ids=STRATEGIES)
def test_a_model_that_is_distributed_again_and_again_leaves_nothing_behind(
    group: Group, strategy: dict[str, Any]
) -> None:
    model = make_model()
    optimizer = torch.optim.Adam([its for its in model.parameters() if its.requires_grad], lr=1e-2)

    def once() -> None:
        hpctrain.distribute(model, optimizer, group=group, **strategy)
        train(model, optimizer, range(1))
        hpctrain.close(model)

    check_nothing_is_left(once)
    assert hooks_of(model, optimizer) == 0


@pytest.mark.slow
@pytest.mark.mpi(min_size=2)
def test_stages_are_ordinary_layers_again_and_leave_nothing_behind(group: Group) -> None:
    """They are joined, except after `deferred_init`."""
    whole = {name: its.shape for name, its in make_stages(group).state_dict().items()}
    inputs, targets = global_batch(0)

    def once(is_deferred: bool = False) -> torch.nn.Module:
        torch.manual_seed(0)
        model = hpctrain.deferred_init(make_stages, group) if is_deferred else make_stages(group)
        optimizer = torch.optim.Adam(model.parameters(), lr=1e-2)
        stages = {"pipeline": group.size, "schedule": "zero_bubble"}
        stage, _ = hpctrain.distribute(model, optimizer, group=group, **stages)
        hpctrain.forward_backward(stage, partial(torch.nn.functional.cross_entropy, reduction="sum"), inputs, targets)
        optimizer.step()
        expected = copy.deepcopy(stage.state_dict()) if is_deferred else hpctrain.state_dict(stage)["model"]
        hpctrain.close(stage)
        torch.testing.assert_close(stage.state_dict(), expected, rtol=0, atol=0)
        return stage

    stage = once(is_deferred=True)
    with pytest.raises(hpctrain.ModelError, match="each rank still only has its own"):
        stage(inputs)
    assert not any("forward" in vars(module) for module in stage.modules())
    parts = group.comm.gather_objects({name: its.shape for name, its in stage.state_dict().items()})
    assert {name: shape for part in parts for name, shape in part.items()} == whole
    assert sum(map(len, parts)) == len(whole)
    optimizer = torch.optim.SGD(stage.parameters(), lr=1e-2)
    with pytest.raises(hpctrain.ModelError, match=r"has already cut this model into stages.*create"):
        hpctrain.distribute(stage, optimizer, group=group)
    gone = [weakref.ref(stage)]
    del stage, optimizer
    check_nothing_is_left(lambda: gone.append(weakref.ref(once())))
    gc.collect()
    assert not any(its() for its in gone)


def make_stages(group: Group) -> torch.nn.Module:
    """With weights that are large enough to be deferred."""
    wide = (torch.nn.Linear(300, 300) for _ in range(group.size))
    return torch.nn.Sequential(torch.nn.Linear(5, 300), *wide).double()


def test_ranks_that_hear_of_each_other_part(group: Group) -> None:
    """Messages that nobody has received yet are received."""
    mode = Asynchronous(group)
    for _ in range(1 + group.rank):
        mode.agree(np.ones(2), np.zeros(1))
    mode.close()
    counts = group.comm.gather_objects([(channel.num_sent, channel._num_received) for channel in mode._channels])
    sent, received = np.reshape([pair for pairs in counts for pair in pairs], (-1, 2)).sum(axis=0)
    assert received == sent >= group.size - 1
