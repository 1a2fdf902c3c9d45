"""Ranks that would train something else are told so before anything is sent, and may go on."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest
import torch

import hpctrain
from hpctrain import Group
from hpctrain.nn.linear import Linear
from hpctrain.nn.sequential import Sequential
from hpctrain.optim.adam import Adam
from hpctrain.optim.sgd import Sgd

STRATEGIES: dict[str, dict[str, Any]] = {
    "node_shared": {},
    "replicated": {"gradient_sync": "replicated"},
    "central": {"strategy": "central"},
    "servers": {"strategy": "parameter_server"},
    "dedicated servers": {"strategy": "parameter_server", "dedicated_servers": True},
    "asynchronous servers": {"strategy": "parameter_server", "consistency": "asynchronous"},
    "gossip": {"strategy": "gossip"},
}

Made = tuple[torch.nn.Module, torch.optim.Optimizer]


@pytest.fixture(params=STRATEGIES.values(), ids=STRATEGIES)
def strategy(request: pytest.FixtureRequest) -> dict[str, Any]:
    settings: dict[str, Any] = request.param
    return settings


def classifier(classes: int = 10) -> torch.nn.Module:
    return torch.nn.Sequential(torch.nn.Linear(5, 8), torch.nn.Linear(8, classes))


def other_classes(is_last: bool) -> Made:
    model = classifier(11 if is_last else 10)
    return model, torch.optim.Adam(model.parameters())


def other_dtype(is_last: bool) -> Made:
    model = classifier().double() if is_last else classifier()
    return model, torch.optim.Adam(model.parameters())


def one_more_layer(is_last: bool) -> Made:
    model = classifier()
    if is_last:
        model.append(torch.nn.Linear(10, 10, bias=False))
    return model, torch.optim.Adam(model.parameters())


def other_order(is_last: bool) -> Made:
    model = classifier()
    if is_last:
        first = model._modules.pop("0")
        model._modules["0"] = first
    return model, torch.optim.Adam(model.parameters())


def frozen(is_last: bool) -> Made:
    model = classifier()
    model[0].weight.requires_grad_(not is_last)
    return model, torch.optim.Adam(model.parameters())


def other_buffer(is_last: bool) -> Made:
    model = classifier()
    model.register_buffer("seen", torch.zeros(3 if is_last else 2))
    return model, torch.optim.Adam(model.parameters())


def other_optimizer(is_last: bool) -> Made:
    model = classifier()
    return model, (torch.optim.AdamW if is_last else torch.optim.Adam)(model.parameters())


def other_betas(is_last: bool) -> Made:
    model = classifier()
    return model, torch.optim.Adam(model.parameters(), betas=(0.8 if is_last else 0.9, 0.99))


def other_groups(is_last: bool) -> Made:
    model = classifier()
    groups = [{"params": layer.parameters()} for layer in model]
    return model, torch.optim.SGD(groups[::-1] if is_last else groups, lr=0.1)


def of_another_model_there(is_last: bool) -> Made:
    model = classifier()
    return model, torch.optim.Adam((classifier() if is_last else model).parameters())


DIFFERENT: list[tuple[Callable[[bool], Made], str]] = [
    (other_classes, r"LAST: 1.weight is \(11, 8\), OTHERS: \(10, 8\) \(also 1.bias\). A size computed from data"),
    (other_dtype, r"LAST: 0.weight is float64, OTHERS: float32 \(also 0.bias, 1.weight, 1.bias\)$"),
    (one_more_layer, r"LAST: 2.weight is \(10, 10\), OTHERS: not there"),
    (other_order, "the same parameters in another order"),
    (frozen, "LAST: 0.weight is frozen, OTHERS: trained$"),
    (other_buffer, r"LAST: seen is \(3,\), OTHERS: \(2,\)"),
    (other_optimizer, "LAST: the optimizer is AdamW, OTHERS: Adam "),
    (other_betas, r"LAST: betas of the optimizer is \(0.8, 0.99\), OTHERS: \(0.9, 0.99\)$"),
    (other_groups, "LAST: .* is in group 1 of the optimizer, OTHERS: in group 0 of the optimizer"),
    (
        of_another_model_there,
        r"^LAST: the optimizer has a parameter of shape \(8, 5\) that does not belong to the model",
    ),
]


def steps_are_alike(group: Group, strategy: dict[str, Any]) -> None:
    """Whoever catches an error on all ranks goes on."""
    model = classifier()
    optimizer = torch.optim.Adam(model.parameters())
    hpctrain.distribute(model, optimizer, group=group, **strategy)
    for _ in range(2):
        model(torch.ones(2, 5)).sum().backward()
        optimizer.step()
    with hpctrain.consensus(model):
        weights = b"".join(parameter.detach().numpy().tobytes() for parameter in model.parameters())
        assert len(set(group.comm.gather_objects(weights))) == 1


@pytest.mark.mpi(min_size=3)
@pytest.mark.parametrize(("make", "message"), DIFFERENT, ids=[make.__name__ for make, _ in DIFFERENT])
def test_ranks_that_differ_are_named_on_all_of_them(group: Group, make: Callable[[bool], Made], message: str) -> None:
    others = f"ranks 0-{group.size - 2}"
    expected = message.replace("LAST", f"rank {group.size - 1}").replace("OTHERS", others)
    model, optimizer = make(group.rank == group.size - 1)
    with pytest.raises(hpctrain.ModelError, match=expected) as caught:
        hpctrain.distribute(model, optimizer, group=group)
    assert len(set(group.comm.gather_objects(str(caught.value)))) == 1


@pytest.mark.mpi(min_size=2)
def test_after_a_refusal_all_is_as_it_was_and_ranks_go_on(group: Group, strategy: dict[str, Any]) -> None:
    model, optimizer = other_classes(group.rank == 0)
    before = {name: (tensor, tensor.clone(), tensor.data_ptr()) for name, tensor in model.state_dict().items()}
    with pytest.raises(hpctrain.ModelError, match=r"1.weight is \(1"):
        hpctrain.distribute(model, optimizer, group=group, **strategy)
    for name, tensor in model.state_dict().items():
        _, values, address = before[name]
        assert tensor.data_ptr() == address
        assert torch.equal(tensor, values)
    model(torch.ones(2, 5)).sum().backward()
    optimizer.step()  # each alone
    steps_are_alike(group, strategy)


@pytest.mark.mpi(min_size=2)
def test_ranks_that_ask_for_different_settings(group: Group) -> None:
    model, optimizer = other_classes(False)
    with pytest.raises(hpctrain.ModelError, match="strategy is "):
        hpctrain.distribute(model, optimizer, ["gossip", "central"][group.rank % 2], group=group)
    with pytest.raises(hpctrain.ModelError, match="clip_norm is "):
        hpctrain.distribute(model, optimizer, clip_norm=float(group.rank), group=group)


class Loss(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.scale = torch.nn.Parameter(torch.ones(()))


def refused() -> Iterator[tuple[str, torch.nn.Module, Any, str]]:
    model = classifier()
    its = [*model.parameters()]
    yield (
        "of another model",
        model,
        torch.optim.SGD(classifier().parameters(), lr=0.1),
        "does not belong to the model: create",
    )
    with_loss = torch.optim.SGD([*its, *Loss().parameters()], lr=0.1)
    yield "with a loss", model, with_loss, r"a parameter of shape \(\) that does not belong to the model"
    yield "SparseAdam", model, torch.optim.SparseAdam(its), "SparseAdam needs sparse gradients.*: use Adam"
    scheduler = torch.optim.lr_scheduler.StepLR(torch.optim.SGD(its, lr=0.1), 1)
    yield "no optimizer", model, scheduler, "with a StepLR: use a subclass of torch.optim.Optimizer"
    lazy = torch.nn.LazyLinear(3)
    yield "lazy", lazy, torch.optim.SGD(lazy.parameters(), lr=0.1), "weight has no shape yet: run one batch"
    makers: dict[str, tuple[Callable[[], torch.Tensor], str]] = {
        "expanded": (lambda: torch.ones(1).expand(4), "several elements that share the same memory"),
        "strided over itself": (
            lambda: torch.ones(5).as_strided((3, 3), (1, 1)),
            "several elements that share the same memory",
        ),
        "sparse": (lambda: torch.eye(3).to_sparse(), r"is not dense \(torch.sparse_coo\): .* by to_dense\(\)"),
        "without numbers": (lambda: torch.ones(3, device="meta"), "has no numbers"),
        "float8": (lambda: torch.ones(3).to(torch.float8_e4m3fn), "is of torch.float8_e4m3fn, which no rank can sum"),
        "complex32": (lambda: torch.ones(3, dtype=torch.complex32), "is of torch.complex32, which no rank can sum"),
    }
    for title, (make, message) in makers.items():
        for kind, is_trained in (("weights", True), ("frozen", False)):
            model = classifier()
            model.odd = torch.nn.Parameter(make(), requires_grad=is_trained)
            optimizer = torch.optim.SGD(its, lr=0.1)
            yield f"{title} {kind}", model, optimizer, f"cannot distribute a model whose odd .*{message}"


REFUSED = [*refused()]


@pytest.mark.parametrize(("model", "optimizer", "message"), [case[1:] for case in REFUSED], ids=[c[0] for c in REFUSED])
def test_what_no_strategy_can_have_is_refused_at_once(
    group: Group, model: torch.nn.Module, optimizer: Any, message: str
) -> None:
    with pytest.raises(hpctrain.ModelError, match=message):
        hpctrain.distribute(model, optimizer, group=group)


def test_what_a_strategy_cannot_have_is_refused_before_weights_are_moved(group: Group) -> None:
    model = classifier()
    address = model[0].weight.data_ptr()
    for consistency in ("synchronous", "asynchronous"):
        with pytest.raises(
            hpctrain.ModelError, match="servers update parts of the weights, but the optimizer Adafactor"
        ):
            hpctrain.distribute(
                model,
                torch.optim.Adafactor(model.parameters()),
                "parameter_server",
                group=group,
                consistency=consistency,
            )
    with pytest.raises(hpctrain.SettingsError, match="verify_every=1: ranks that do not step together"):
        hpctrain.distribute(model, torch.optim.Adam(model.parameters()), "hogwild", group=group, verify_every=1)
    with pytest.raises(hpctrain.SettingsError, match=r"precision=bf16_mixed and .*local_sgd cannot be combined"):
        hpctrain.distribute(
            model, torch.optim.Adam(model.parameters()), "local_sgd", group=group, precision="bf16_mixed"
        )
    assert model[0].weight.data_ptr() == address


@pytest.mark.mpi(min_size=3)
def test_layers_of_hpctrain_nn(group: Group) -> None:
    is_last, others = group.rank == group.size - 1, f"ranks 0-{group.size - 2}"
    model = Sequential([Linear(np, 3, 5 if is_last else 4, dtype="float64")])
    with pytest.raises(hpctrain.ModelError, match=rf"rank {group.size - 1}: 0.weight is \(.*, {others}: \("):
        hpctrain.distribute(model, Adam(model.named_parameters(), lr=0.1), group=group)
    model = Sequential([Linear(np, 3, 4, dtype="float64")])
    with pytest.raises(hpctrain.ModelError, match=f"lr of the optimizer is 0.2, {others}: 0.1$"):
        hpctrain.distribute(model, Sgd(model.named_parameters(), 0.2 if is_last else 0.1), group=group)
    other = Sequential([Linear(np, 3, 4, dtype="float64")])
    with pytest.raises(hpctrain.ModelError, match="that does not belong to the model"):
        hpctrain.distribute(model, Sgd(other.named_parameters(), 0.1), group=group)
    with pytest.raises(hpctrain.ModelError, match=r"a model of hpctrain\.nn with a SGD"):
        hpctrain.distribute(model, torch.optim.SGD([torch.nn.Parameter(torch.ones(1))], lr=0.1), group=group)


WRONG = {
    "clip_norm": -1.0,  # would turn gradients round
    "accumulate_batches": 0,
    "precision": "half",
    "verify_every": -1,
    "verify_action": "go on",
}


@pytest.mark.parametrize(("name", "value"), WRONG.items(), ids=WRONG)
def test_settings_of_no_meaning_are_refused_before_weights_are_moved(group: Group, name: str, value: Any) -> None:
    model, optimizer = other_classes(False)
    address = model[0].weight.data_ptr()
    with pytest.raises(hpctrain.SettingsError, match=f"{name.removesuffix('_batches')} is .*, but must be "):
        hpctrain.distribute(model, optimizer, group=group, **{name: value})
    assert model[0].weight.data_ptr() == address


TOGETHER = [name for name in STRATEGIES if name not in ("asynchronous servers", "gossip")]


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("together", TOGETHER)
@pytest.mark.parametrize("read_gradients", [True, False])
def test_a_rate_that_ranks_set_differently_is_noticed(group: Group, together: str, read_gradients: bool) -> None:
    """Each goes by the loss of its own samples: it grows on rank 0 alone."""
    model = classifier()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, factor=0.5)
    hpctrain.distribute(model, optimizer, group=group, read_gradients=read_gradients, **STRATEGIES[together])

    def step() -> None:
        optimizer.zero_grad()
        model(torch.ones(2, 5)).sum().backward()
        optimizer.step()

    for loss in 1.0, 2.0 if group.rank == 0 else 0.5:
        step()
        scheduler.step(loss)
    others = "rank 1" if group.size == 2 else f"ranks 1-{group.size - 1}"
    told = rf"rank 0: lr is 0\.05, {others}: 0\.1\. If a scheduler"
    with pytest.raises(hpctrain.ModelError, match=told) as caught:
        step()
    assert len(set(group.comm.gather_objects(str(caught.value)))) == 1
