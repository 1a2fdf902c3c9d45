"""`hpctrain.state_dict` is that of one process on every mesh, and `hpctrain.load_state_dict` continues from it."""

from __future__ import annotations

import copy
from contextlib import nullcontext
from typing import Any

import numpy as np
import pytest
import torch
from support.resumed_loop import INPUTS, MESHES, ORDER, OWN_WEIGHTS, distribute, make, same, through_file, train
from torch import nn

import hpctrain
from hpctrain import Group, ModelError
from hpctrain.nn.activation import Tanh
from hpctrain.nn.linear import Linear
from hpctrain.nn.sequential import Sequential
from hpctrain.optim.adam import Adam

pytestmark = pytest.mark.mpi(min_size=2)


def plain_state(model: nn.Module, optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    return copy.deepcopy({"model": model.state_dict(), "optimizer": optimizer.state_dict()})


@pytest.mark.many_cases
@pytest.mark.parametrize("width", [12, 300])
@pytest.mark.parametrize("mesh", MESHES)
def test_the_state_is_that_of_one_process_and_training_continues_from_one(nodes: Group, mesh: str, width: int) -> None:
    alone = make(width)
    states = [plain_state(*alone)]
    for step in range(4):
        train(*alone, [step])
        states.append(plain_state(*alone))
    made = distribute(*make(width), nodes, mesh)
    same(hpctrain.state_dict(*made), states[0], 1e-9)
    train(*made, [0, 1], is_distributed=True)
    saved = hpctrain.state_dict(*made)
    train(*made, [2], is_distributed=True)
    same(through_file(saved), states[2], 1e-9)
    assert [*saved["model"]] == [*states[2]["model"]]
    assert saved["model"]._metadata == states[2]["model"]._metadata
    assert saved["model"]["0.weight"].data_ptr() == saved["model"]["6.weight"].data_ptr()
    for start in (1, 0, 3):  # also a state without moments
        given = copy.deepcopy(states[start])
        hpctrain.load_state_dict(*made, given)
        same(hpctrain.state_dict(*made), states[start])
        train(*made, [start], is_distributed=True)
        same(hpctrain.state_dict(*made), states[start + 1], 1e-9)
        same(given, states[start])


@pytest.mark.many_cases
@pytest.mark.parametrize("way", ["before", "after", "in consensus"])
@pytest.mark.parametrize("mesh", [mesh for mesh in MESHES if "strategy" not in MESHES[mesh]])
def test_mixed_precision_continues_bit_for_bit(nodes: Group, mesh: str, way: str) -> None:
    def job(steps: list[int], state: Any = None) -> dict[str, Any]:
        made = make(dtype=torch.float32, lr=2e-5)
        if state and way == "before":
            hpctrain.load_state_dict(*made, state)
        made = distribute(*made, nodes, mesh, precision="bf16_mixed")
        inside = (lambda: hpctrain.consensus(made[0])) if way == "in consensus" else nullcontext
        if state and way != "before":
            with inside():
                hpctrain.load_state_dict(*made, state)
        train(*made, steps, is_distributed=True)
        with inside():
            return through_file(hpctrain.state_dict(*made))

    whole = job([0, 1, 2, 3])
    same(job([2, 3], job([0, 1])), whole)
    assert {x.dtype for name, x in whole["model"].items() if name.endswith(("weight", "bias"))} == {torch.float32}


@pytest.mark.many_cases
@pytest.mark.parametrize("strategy", OWN_WEIGHTS)
def test_ranks_with_their_own_weights_start_again_from_the_loaded_ones(group: Group, strategy: str) -> None:
    """All ranks have the same samples, and a rate of 0 after loading, so that the result is known."""
    made = hpctrain.distribute(*make(), group=group, **OWN_WEIGHTS[strategy])
    train(*made, [group.rank, 1])
    saved = hpctrain.state_dict(*made)
    with hpctrain.consensus(made[0]):
        same(saved["model"], made[0].state_dict())
        same(hpctrain.state_dict(*made), saved)
    assert saved["optimizer"]["state"]
    train(*made, [group.rank, 2, 3])
    for options in saved["optimizer"]["param_groups"]:
        options["lr"] = 0.0
    hpctrain.load_state_dict(*made, saved)
    same(hpctrain.state_dict(*made), saved, 1e-14)
    train(*made, [0, 1, 2, 3])
    same(hpctrain.state_dict(made[0])["model"], saved["model"], 1e-14)
    hpctrain.close(made[0])


class Lion(torch.optim.Optimizer):
    """With state that is not a tensor, and state that belongs to no parameter."""

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, {"lr": 1e-2})

    @torch.no_grad()
    def step(self) -> None:  # type: ignore[override]
        self.state["steps"] = self.state.get("steps", 0) + 1  # type: ignore[index, call-overload]
        for parameter in (p for group in self.param_groups for p in group["params"] if p.grad is not None):
            state = self.state[parameter]
            state["count"] = state.get("count", 0) + 1
            state["history"] = [*state.get("history", []), parameter.grad.clone()][-2:]
            parameter -= self.defaults["lr"] * sum(state["history"]) / state["count"]


@pytest.mark.many_cases
@pytest.mark.parametrize(
    ("mesh", "kind"), [("replicated", Lion), ("pipeline", Lion), ("replicated", torch.optim.Adafactor)]
)
def test_any_optimizers_also_with_the_same_parameters(group: Group, mesh: str, kind: Any) -> None:
    def create() -> tuple[nn.Module, list[Any]]:
        model = make()[0]
        return model, [kind(model.parameters()), torch.optim.Adam(model.parameters())]

    alone = create()
    train(*alone, [0, 1])
    expected = {"model": alone[0].state_dict(), "optimizer": [one.state_dict() for one in alone[1]]}
    made = distribute(*create(), group, mesh)
    hpctrain.load_state_dict(*made, expected)
    same(hpctrain.state_dict(*made), expected)
    same(hpctrain.state_dict(made[0], made[1][1])["optimizer"], expected["optimizer"][1])
    train(*alone, [2])
    train(*made, [2], is_distributed=True)
    same(hpctrain.state_dict(*made), hpctrain.state_dict(*alone), 1e-9)


@pytest.mark.many_cases
@pytest.mark.parametrize("mesh", ["tensor", "pipeline", "shard_parameters"])
def test_a_layer_and_a_module_around_the_model(apart: Group, mesh: str) -> None:
    alone, other = make()[0], make(seed=1)[0]
    model, _ = distribute(*make(), apart, mesh)
    same(hpctrain.state_dict(model[2]), {"model": alone[2].state_dict()})
    hpctrain.load_state_dict(model[4], None, {"model": other[4].state_dict(), "epoch": 3})
    alone[4].load_state_dict(other[4].state_dict())
    head = nn.Linear(2, 2)
    around = [nn.ModuleDict({"trunk": trunk, "head": head}) for trunk in (model, alone)]
    same(hpctrain.state_dict(around[0])["model"], around[1].state_dict())


@pytest.mark.filterwarnings("ignore:the whole model is compiled")
@pytest.mark.many_cases
@pytest.mark.parametrize("mesh", ["node_shared", "tensor", "pipeline", "shard_parameters"])
def test_a_state_fits_with_and_without_the_wrapper_of_compile(apart: Group, mesh: str) -> None:
    model, _ = distribute(*make(), apart, mesh)
    seed = 0
    for target in model, torch.compile(model, backend="eager"):
        for is_compiled in False, True:
            seed += 1
            other = make(seed=seed)[0]
            state = (torch.compile(other, backend="eager") if is_compiled else other).state_dict()
            keys = [*state], [*state._metadata]
            hpctrain.load_state_dict(target, None, {"model": state})
            same(hpctrain.state_dict(model)["model"], other.state_dict())
            assert ([*state], [*state._metadata]) == keys


@pytest.mark.many_cases
@pytest.mark.parametrize("mesh", [None, "node_shared", "tensor", "pipeline", "shard_parameters"])
def test_a_wrong_state_is_refused_on_all_ranks_and_changes_nothing(nodes: Group, mesh: str | None) -> None:
    other = make(seed=1)
    train(*other, [0, 1])
    good, wide = plain_state(*other), make(16)
    train(*wide, [0])
    changed = copy.deepcopy(good)
    changed["model"]["2.weight"] += nodes.rank
    sgd = torch.optim.SGD([{"params": options["params"]} for options in other[1].param_groups])
    wrong: dict[str, Any] = {
        "size mismatch for 2.weight": plain_state(*wide),
        r"exp_avg of .* has the shape": {**good, "optimizer": wide[1].state_dict()},
        "another optimizer.*betas": {**good, "optimizer": sgd.state_dict()},
        "number of parameter groups": {**good, "optimizer": torch.optim.AdamW(other[0].parameters()).state_dict()},
        "Missing key.*4.weight": {**good, "model": {k: x for k, x in good["model"].items() if k != "4.weight"}},
        'has no "optimizer"': {"model": good["model"]},
        'has no "model"': good["model"],
        "of 2 optimizers, not of 1": {**good, "optimizer": [good["optimizer"]] * 2},
        "is a str": "last.pt",
    }
    if mesh:
        wrong |= {'another "2.weight" on rank': changed, "rank.* 1.*is a NoneType": None if nodes.rank else good}
    made = distribute(*make(), nodes, mesh) if mesh else make()
    train(*made, [0], is_distributed=bool(mesh))
    before = hpctrain.state_dict(*made)
    for message, state in wrong.items():
        with pytest.raises(ModelError, match=message):
            hpctrain.load_state_dict(*made, state)
        same(hpctrain.state_dict(*made), before)
    if mesh:
        with pytest.raises(ModelError, match=r"was not passed to distribute"):
            hpctrain.state_dict(made[0], torch.optim.SGD(made[0].parameters()))


@pytest.mark.many_cases
@pytest.mark.parametrize("mesh", ["node_shared", "central", "servers", "shard_optimizer", "tensor"])
def test_a_model_without_torch(nodes: Group, mesh: str) -> None:
    def create(width: int = 12) -> tuple[Sequential, Adam]:
        model = Sequential([Linear(np, 6, width, "float64"), Tanh(np), Linear(np, width, 3, "float64")])
        random = np.random.default_rng(0)
        for _, parameter in model.named_parameters():
            parameter.value[...] = random.normal(size=parameter.value.shape)
        return model, Adam(model.named_parameters(), lr=1e-2)

    def step(model: Sequential, optimizer: Adam) -> dict[str, Any]:
        optimizer.zero_grad()
        model.backward(model.forward(INPUTS[0].numpy()))
        optimizer.step()
        return hpctrain.state_dict(model, optimizer)

    alone = create()
    states = [step(*alone) for _ in range(3)]
    placed = {"tensor": nodes.size, "order": ORDER, "placements": {"0": hpctrain.column(), "2": hpctrain.row()}}
    made = hpctrain.distribute(*create(), group=nodes, **(placed if mesh == "tensor" else MESHES[mesh]))
    same(step(*made), states[0], 1e-9)
    with pytest.raises(ModelError, match=r"model/0.weight is float64 \(.*16"):
        hpctrain.load_state_dict(*made, step(*create(16)))
    for model in (made, create()):
        hpctrain.load_state_dict(*model, states[1])
        same(step(*model), states[2], 1e-9)
