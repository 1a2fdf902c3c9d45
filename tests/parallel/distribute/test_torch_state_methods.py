"""torch's own methods for the state of a model and its optimizer give that of one process, or say what to write."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
from support.resumed_loop import distribute, make, same, through_file, train

import hpctrain
from hpctrain import Group, ModelError
from hpctrain.torch_support.torch_part import unmarked

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.many_cases]


def saved(model: Any, optimizer: Any) -> dict[str, Any]:
    return through_file({"model": model.state_dict(), "optimizer": optimizer.state_dict()})


def load(model: Any, optimizer: Any, state: dict[str, Any]) -> None:
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])


def after(num_steps: int) -> dict[str, Any]:
    alone = make()
    train(*alone, range(num_steps))
    return saved(*alone)


def trained(group: Group, mesh: str) -> tuple[Any, Any]:
    made = distribute(*make(), group, mesh)
    train(*made, [0, 1], is_distributed=True)
    return made


def check_continues(made: tuple[Any, Any]) -> None:
    train(*made, [2], is_distributed=True)
    same(hpctrain.state_dict(*made), after(3), 1e-9)


@pytest.mark.parametrize("mesh", ["shard_parameters", "tensor", "pipeline", "pipeline_tensor"])
def test_rank_0_saves_the_whole_in_consensus_and_all_ranks_load_it(apart: Group, mesh: str) -> None:
    made = trained(apart, mesh)
    with hpctrain.consensus(made[0]):
        state = saved(*made) if apart.rank == 0 else None
    state = apart.comm.gather_objects(state)[0]
    same(state, after(2), 1e-9)
    check_continues(made)
    with hpctrain.consensus(made[0]):
        load(*made, state)
        same(saved(*made), state)
    check_continues(made)


@pytest.mark.parametrize("mesh", ["central", "shard_optimizer", "tensor", "pipeline", "pipeline_tensor"])
def test_each_rank_loads_what_it_has_saved(apart: Group, mesh: str) -> None:
    made = trained(apart, mesh)
    for state in (saved(*made), copy.deepcopy({"model": made[0].state_dict(), "optimizer": made[1].state_dict()})):
        again = distribute(*make(seed=1), apart, mesh)
        load(*again, state)
        check_continues(again)


def as_released(model: Any, optimizer: Any) -> dict[str, Any]:
    """The file of a rank with only its parts, and the parameters of a stage numbered from 0."""

    def own(value: Any) -> Any:
        return unmarked(value).clone() if torch.is_tensor(value) else value

    groups, state = through_file(optimizer.state_dict())["param_groups"], optimizer.state_dict()["state"]
    numbers = {old: new for new, old in enumerate(number for group in groups for number in group["params"])}
    for group, whole in zip(groups, optimizer.param_groups, strict=True):
        group.update(params=[numbers[number] for number in group["params"]], param_names=whole["param_names"])
    state = {new: {kind: own(x) for kind, x in state[old].items()} for old, new in numbers.items() if old in state}
    weights = {name: own(value) for name, value in model.state_dict().items()}
    return {"model": weights, "optimizer": {"state": state, "param_groups": groups}}


@pytest.mark.parametrize("mesh", ["tensor", "pipeline"])
def test_parts_of_a_release_are_loaded_by_their_own_ranks_only(group: Group, mesh: str) -> None:
    own = as_released(*trained(group, mesh))
    first = group.comm.gather_objects(own)[0]
    made = distribute(*make(seed=1), group, mesh)
    with pytest.raises(ModelError, match=r"hpctrain\.load_state_dict"):
        made[1].load_state_dict(first["optimizer"])
    with pytest.raises(ModelError, match=r"hpctrain\.load_state_dict"):
        made[0].load_state_dict(first["model"])
    with pytest.raises(ModelError, match="only the part of one rank"):
        hpctrain.load_state_dict(*made, own)
    load(*made, own)
    check_continues(made)


def test_parts_of_an_optimizer_that_are_loaded_before_distribute(group: Group) -> None:
    own = as_released(*trained(group, "tensor"))["optimizer"]
    made = make()
    load(*made, {**after(2), "optimizer": group.comm.gather_objects(own)[0]})
    with pytest.raises(ModelError, match="were given the same state"):
        distribute(*made, group, "tensor")
    with pytest.raises(ModelError, match="other shapes than its parameters"):
        distribute(*made, group, "replicated")
    made[1].load_state_dict(own)
    check_continues(distribute(*made, group, "tensor"))


def test_stages_of_the_same_shapes_do_not_take_the_moments_of_another(group: Group) -> None:
    model = torch.nn.Sequential(*(torch.nn.Linear(6, 6) for _ in range(group.size))).double()
    made = hpctrain.distribute(model, torch.optim.Adam(model.parameters()), group=group, pipeline=group.size)
    train(*made, [0], is_distributed=True)
    with pytest.raises(ModelError, match="ranks 0 and 1 have different parts"):
        made[1].load_state_dict(group.comm.gather_objects(through_file(made[1].state_dict()))[0])


@pytest.mark.parametrize("mesh", ["shard_optimizer", "tensor", "pipeline", "pipeline_sharded"])
def test_groups_and_state_of_the_optimizer(apart: Group, mesh: str) -> None:
    def habit(model: Any, optimizer: Any, **how: bool) -> list[Any]:
        train(model, optimizer, [0, 1], **how)
        optimizer.state.pop(model[4].weight, None)
        if "shard" not in mesh:
            optimizer.state[model[2].weight]["exp_avg"][::2].zero_()
            optimizer.state[model[2].bias]["exp_avg"] = torch.ones(12).double()
        train(model, optimizer, [2], **how)
        return [(options["param_names"], len(options["params"])) for options in optimizer.param_groups]

    alone, made = make(), distribute(*make(), apart, mesh)
    assert habit(*made, is_distributed=True) == habit(*alone)
    same(hpctrain.state_dict(*made), saved(*alone), 1e-9)

    def total(optimizer: Any) -> float:
        return sum(float(values["exp_avg"].square().sum()) for values in optimizer.state.values())

    if mesh == "tensor":
        assert total(made[1]) == pytest.approx(total(alone[1]), rel=1e-9)
    else:
        with pytest.raises(ModelError, match=r"hpctrain\.(state_dict|consensus)"):
            total(made[1])


def test_state_that_is_deleted_too_late_for_the_step_gets_a_warning(group: Group) -> None:
    model = torch.nn.Linear(4, 4)
    _, optimizer = hpctrain.distribute(model, torch.optim.Adam(model.parameters()), group=group)
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    model(torch.ones(4)).sum().backward()
    optimizer.state.clear()
    with pytest.warns(UserWarning, match="replaced or deleted after backward"):
        optimizer.step()


def test_state_that_a_node_shares_is_edited_once(group: Group) -> None:
    def habit(*, is_distributed: bool) -> list[Any]:
        torch.manual_seed(0)
        model = torch.nn.Linear(64, 64).double()  # several ranks update a piece of its weight
        optimizer = torch.optim.Adam(model.parameters())
        if is_distributed:
            hpctrain.distribute(model, optimizer, group=group)
        states = []
        for step in range(6):
            optimizer.zero_grad()
            model(torch.randn(4, 64).double()).square().mean().backward()
            if step == 4:
                optimizer.state[model.weight]["exp_avg"].add_(0.1)
            optimizer.step()
            if step in (1, 2):
                for state in optimizer.state.values():
                    state["exp_avg"] *= 0.5
                    state["exp_avg_sq"].data.mul_(3)
                    state["step"] += 10
            states.append(saved(model, optimizer))
        return states

    for distributed, alone in zip(habit(is_distributed=True), habit(is_distributed=False), strict=True):
        same(distributed, alone, 1e-9)


@pytest.mark.parametrize("mesh", ["tensor", "pipeline"])
def test_a_group_that_is_added_later(group: Group, mesh: str) -> None:
    def habit(is_distributed: bool) -> dict[str, Any]:
        model = make()[0]
        optimizer = torch.optim.Adam(model[:4].parameters())
        if is_distributed:
            distribute(model, optimizer, group, mesh)
        for step in range(2):
            model.zero_grad()
            train(model, optimizer, [step], is_distributed=is_distributed)
            if not step:
                optimizer.add_param_group({"params": model[4:6].parameters(), "lr": 0.1})
        return hpctrain.state_dict(model, optimizer)

    same(habit(True), habit(False), 1e-9)


@pytest.mark.parametrize("mesh", ["replicated", "shard_parameters", "tensor", "pipeline"])
def test_the_state_dict_of_the_model_has_the_float32_weights(apart: Group, mesh: str) -> None:
    made = distribute(*make(dtype=torch.float32, lr=2e-5), apart, mesh, precision="bf16_mixed")
    train(*made, [0], is_distributed=True)
    first = hpctrain.state_dict(*made)
    with hpctrain.consensus(made[0]):
        same(saved(*made), first)
    own = first if mesh == "shard_parameters" else saved(*made)
    train(*made, [1], is_distributed=True)
    second = hpctrain.state_dict(*made)
    for state in (first, own):
        with hpctrain.consensus(made[0]) if state is first else torch.no_grad():
            load(*made, state)
        train(*made, [1], is_distributed=True)
        same(hpctrain.state_dict(*made), second)
    with hpctrain.consensus(made[0]):
        made[0].state_dict()["4.weight"].data[1:].zero_()
        assert not made[0][4].weight[1:].any()
    assert not hpctrain.state_dict(made[0])["model"]["4.weight"][1:].any()


@pytest.mark.parametrize("mesh", ["pipeline", "pipeline_tensor"])
def test_after_close_every_stage_has_the_whole_model(group: Group, mesh: str) -> None:
    made = trained(group, mesh)
    hpctrain.close(made[0])
    same(saved(*made), after(2), 1e-9)
    train(*made, [2])
    train(*distribute(*made, group, mesh), [3], is_distributed=True)
    same(hpctrain.state_dict(*made), after(4), 1e-9)
