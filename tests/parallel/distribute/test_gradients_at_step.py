"""What stands in `p.grad` at `step()` is what is applied, however it came there, by one optimizer or by several."""

from __future__ import annotations

import time
import warnings
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import numpy as np
import pytest
import torch
from support.several_nodes import SeveralNodes
from torch.utils.checkpoint import checkpoint

import hpctrain
from hpctrain import Group
from hpctrain.job.settings import Model
from hpctrain.job.settings import Optimizer as OptimizerSettings
from hpctrain.models.build import build_nn
from hpctrain.optim.build import build_optimizer
from hpctrain.torch_support import internals

SHARED = {"gradient_sync": "node_shared"}
READ: dict[str, dict[str, Any]] = {
    "node_shared": SHARED,
    "replicated": {"gradient_sync": "replicated"},
    "central": {"strategy": "central"},
    "shard=optimizer": {"shard": "optimizer"},
    "parameter_server": {"strategy": "parameter_server"},
}
NOT_READ: dict[str, dict[str, Any]] = {
    f"{name}, not read": {**settings, "read_gradients": False}
    for name, settings in {
        **READ,
        "shard=gradients": {"shard": "gradients"},
        "parameters": {"shard": "parameters"},
    }.items()
}
CHANGED = READ | {name: settings for name, settings in NOT_READ.items() if "server" not in name}
MIXED: dict[str, dict[str, Any]] = {
    "gossip": {"strategy": "gossip"},
    "gradient tracking": {"strategy": "gossip", "gossip": "gradient_tracking"},
    "local_sgd": {"strategy": "local_sgd", "sync_every": 2},
}


def make_model() -> torch.nn.Sequential:
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(6, 6), torch.nn.Tanh(), torch.nn.Linear(6, 6)).double()


def make_trained(**distributed: Any) -> tuple[torch.nn.Sequential, torch.optim.Optimizer]:
    """A model with its optimizer, for one rank alone unless there are settings."""
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    if distributed:
        hpctrain.distribute(model, optimizer, **distributed)
    return model, optimizer


def loss_of(model: torch.nn.Module, step: int) -> torch.Tensor:
    """Of the same samples on all ranks: the mean gradient is what one process has."""
    return model(torch.randn(5, 6, dtype=torch.double, generator=torch.Generator().manual_seed(step))).square().mean()


def weights_of(model: torch.nn.Module) -> torch.Tensor:
    with torch.no_grad():
        return torch.cat([parameter.reshape(-1) for parameter in model.parameters()])


def agreed_weights(model: torch.nn.Module, *, is_distributed: bool) -> torch.Tensor:
    with hpctrain.consensus(model) if is_distributed else nullcontext():
        return weights_of(model)


def halve(parameter: torch.Tensor) -> None:
    parameter.grad.mul_(0.5)


def halve_data(parameter: torch.Tensor) -> None:
    parameter.grad.data = parameter.grad.data * 0.5


CHANGES: dict[str, Callable[[torch.Tensor], object]] = {
    "another tensor": lambda p: setattr(p, "grad", p.grad * 0.5),
    "its data": halve_data,
    "in place": halve,
    "transposed": lambda p: setattr(p, "grad", p.grad.T),
    "none": lambda p: setattr(p, "grad", None),
}


@pytest.mark.many_cases
@pytest.mark.parametrize("settings", CHANGED.values(), ids=CHANGED)
@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_gradients_that_a_loop_changes_are_applied_as_they_stand(
    nodes: Group, settings: dict[str, Any], change: Callable[[torch.Tensor], object]
) -> None:
    def train(**distributed: Any) -> torch.Tensor:
        model, optimizer = make_trained(**distributed)
        for step in range(3):
            optimizer.zero_grad()
            loss_of(model, step).backward()
            change(model[0].weight)
            optimizer.step()
        return agreed_weights(model, is_distributed=bool(distributed))

    torch.testing.assert_close(train(group=nodes, **settings), train(), rtol=1e-12, atol=1e-13)


KEPT: dict[str, Callable[[torch.Tensor], torch.Tensor]] = {
    "itself": lambda p: p.grad,
    "detached": lambda p: p.grad.detach(),
    "its data, flat": lambda p: p.grad.data.view(-1),
}
SAFELY_KEPT = KEPT if torch.__version__ >= "2.12" else {"itself": KEPT["itself"]}  # the others get a warning: see below


@pytest.mark.many_cases
@pytest.mark.parametrize("settings", READ.values(), ids=READ)
@pytest.mark.parametrize("keep", SAFELY_KEPT.values(), ids=SAFELY_KEPT)
def test_gradients_that_a_loop_keeps_stay_as_they_were(
    nodes: Group, settings: dict[str, Any], keep: Callable[[torch.Tensor], torch.Tensor]
) -> None:
    """Torch computes new ones after zero_grad(): those of another loss, or of the next step, change nothing."""

    def train(**distributed: Any) -> torch.Tensor:
        model, optimizer = make_trained(**distributed)
        last = [torch.zeros(()).double()] * 4
        for step in range(4):
            gradients = []
            for loss in (loss_of(model, step), loss_of(model, step + 9).sqrt()):
                optimizer.zero_grad()
                loss.backward()
                gradients.append([keep(parameter) for parameter in model.parameters()])
            for parameter, first, second, before in zip(model.parameters(), *gradients, last, strict=True):
                parameter.grad = (first - 0.5 * second + 0.25 * before).view(parameter.shape)
            last = gradients[0]
            optimizer.step()
        return weights_of(model)

    torch.testing.assert_close(train(group=nodes, **settings), train(), rtol=1e-12, atol=1e-13)


@pytest.mark.parametrize("keep", KEPT.values(), ids=KEPT)
def test_before_torch_2_12_a_loop_is_warned_of_gradients_that_will_change(
    nodes: Group, keep: Callable[[torch.Tensor], torch.Tensor], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(internals, "has", lambda name: name != "swap_data_ptr")
    model, optimizer = make_trained(group=nodes)
    with warnings.catch_warnings(record=True) as told:
        warnings.simplefilter("always")
        for step in range(3):
            optimizer.zero_grad()
            loss_of(model, step).backward()
            kept = keep(model[0].weight)
            if step == 1:
                model[0].weight.grad = model[0].weight.grad.T  # changes nothing that a loop has kept
            optimizer.step()
    assert kept.any()
    assert any("p.grad.clone()" in str(its.message) for its in told) == (keep is not KEPT["itself"])


def test_gradients_of_16_bits_are_added_up_in_32_where_a_loop_clips_each_sum(nodes: Group) -> None:
    model = torch.nn.Linear(1, 1, bias=False)
    hpctrain.distribute(model, torch.optim.SGD(model.parameters()), group=nodes, precision="bf16_mixed")

    def add(gradient: float) -> None:
        model(torch.full((1, 1), gradient, dtype=torch.bfloat16)).sum().backward()

    add(1.0)
    for clip_norm, expected in ((9.0, 1.125), (0.5, 0.625)):
        torch.nn.utils.clip_grad_norm_(model.parameters(), clip_norm)
        for _ in range(64):
            add(2.0**-9)  # which a number of 16 bits near 1 does not notice
            torch.nn.utils.clip_grad_norm_(model.parameters(), 9.0)
        assert model.weight.grad.item() == expected
    model.weight.grad.zero_()
    add(2.0**-9)
    assert model.weight.grad.item() == 2.0**-9


def test_gradients_of_16_bits_are_added_up_in_32_over_the_passes_of_a_step(nodes: Group) -> None:
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    settings: dict[str, Any] = {"precision": "bf16_mixed", "read_gradients": False, "accumulate_batches": 65}
    hpctrain.distribute(model, optimizer, group=nodes, **settings)
    for gradient in [1.0] + 64 * [2.0**-9]:
        mine = 0.0 if nodes.rank else nodes.size * gradient
        model(torch.full((1, 1), mine, dtype=torch.bfloat16)).sum().backward()
    time.sleep(0.1)  # what is sent during backward is read now
    optimizer.step()
    assert model.weight.item() == -1.125


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("precision", ["full", "bf16_mixed"])
def test_gradients_are_averaged_between_nodes_while_backward_goes_on(group: Group, precision: str) -> None:
    """The pass waits in the first layer for the mean gradient of the last one."""
    placed = Group(SeveralNodes(group.comm))
    model = torch.nn.Sequential(torch.nn.Linear(1, 1, bias=False), torch.nn.Linear(1, 1, bias=False))
    for parameter in model.parameters():
        torch.nn.init.ones_(parameter)
    settings = {"gradient_sync": "replicated", "precision": precision, "read_gradients": False, "bucket_bytes": 1}
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    hpctrain.distribute(model, optimizer, group=placed, **settings)
    mean, found = (group.size - 1) / 2, []

    def wait(_: torch.Tensor) -> None:
        latest = time.monotonic() + 20
        while (gradient := model[1].weight.grad.item()) != mean and time.monotonic() < latest:
            time.sleep(1e-3)
        found.append(gradient)

    hidden = model[0](torch.full((1, 1), float(group.rank), dtype=model[0].weight.dtype))
    hidden.register_hook(wait)
    model[1](hidden).sum().backward()
    assert found == [mean]
    optimizer.step()
    assert [parameter.item() for parameter in model.parameters()] == [1 - mean, 1 - mean]
    placed.close()


@pytest.mark.parametrize("change", [*CHANGES.values(), lambda p: p.grad.norm()], ids=[*CHANGES, "norm"])
def test_gradients_that_only_servers_average_cannot_be_used(
    nodes: Group, change: Callable[[torch.Tensor], object]
) -> None:
    model, optimizer = make_trained(group=nodes, read_gradients=False, strategy="parameter_server")
    loss_of(model, 0).backward()
    with pytest.raises(hpctrain.ModelError, match="only the parameter servers get the mean"):
        _ = change(model[0].weight), optimizer.step()


def test_a_model_of_another_dtype_is_refused(nodes: Group) -> None:
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    hpctrain.distribute(model, optimizer, group=nodes)
    model.float()(torch.ones(1, 6)).sum().backward()
    with pytest.raises(hpctrain.ModelError, match=r"were torch.float64 when distribute\(\) was called, and are"):
        optimizer.step()


class RaisesInBackward(torch.autograd.Function):
    """Passes on what comes, and its gradient only if it is not to raise."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, raises: bool) -> torch.Tensor:
        ctx.raises = raises
        return x.clone()

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None]:
        if ctx.raises:
            raise MemoryError
        return gradient, None


@pytest.mark.many_cases
@pytest.mark.parametrize("settings", (READ | NOT_READ).values(), ids=READ | NOT_READ)
@pytest.mark.parametrize("zeroes", [True, False])
def test_a_backward_pass_that_raised_leaves_nothing(nodes: Group, settings: dict[str, Any], zeroes: bool) -> None:
    """All ranks skip that batch."""

    def train(steps: list[int], **distributed: Any) -> torch.Tensor:
        model, optimizer = make_trained(**distributed)
        for step in steps:
            if zeroes or not distributed:
                optimizer.zero_grad()
            x = torch.full((3, 6), nodes.rank + 1.0 if distributed else (nodes.size + 1) / 2, dtype=torch.double)
            try:
                model[2](RaisesInBackward.apply(model[0](x), step < 0)).sum().backward()
            except MemoryError:
                continue
            optimizer.step()
            if not zeroes:
                optimizer.zero_grad()
        return agreed_weights(model, is_distributed=bool(distributed))

    found = train([0, -1, 1, -1, -1, 2], group=nodes, bucket_bytes=100, **settings)
    torch.testing.assert_close(found, train([0, 1, 2]), rtol=1e-12, atol=1e-13)


@pytest.mark.mpi(min_size=2)
def test_a_backward_pass_that_raised_on_one_rank_alone_is_told_to_all(nodes: Group) -> None:
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    hpctrain.distribute(model, optimizer, group=nodes, gradient_sync="replicated")
    if nodes.rank == 1:
        with pytest.raises(MemoryError):
            model[2](RaisesInBackward.apply(model[0](torch.ones(3, 6).double()), True)).sum().backward()
    with pytest.raises(hpctrain.CommunicationError, match=rf"raised on 1 of {nodes.size} ranks"):
        loss_of(model, 0).backward()


@pytest.mark.many_cases
@pytest.mark.parametrize("settings", (READ | NOT_READ).values(), ids=READ | NOT_READ)
def test_frozen_parameters_in_the_optimizer_are_passed_over(nodes: Group, settings: dict[str, Any]) -> None:
    """As torch does, whether they were frozen before or after."""
    model = make_model()
    model[0].requires_grad_(False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, weight_decay=0.1)
    before = weights_of(model).clone()
    hpctrain.distribute(model, optimizer, group=nodes, **settings)
    model[2].bias.requires_grad_(False)
    for step in range(2):
        optimizer.zero_grad()
        loss_of(model, step).backward()
        optimizer.step()
    with hpctrain.consensus(model):
        changed = weights_of(model) != before
    assert changed.tolist() == [False] * 42 + [True] * 36 + [False] * 6


def test_a_parameter_that_is_unfrozen_later_is_refused_without_a_call_of_the_model(group: Group) -> None:
    model = make_model()
    model[0].requires_grad_(False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    hpctrain.distribute(model, optimizer, group=group, gradient_sync="replicated")
    model[0].requires_grad_(True)
    loss_of(model.forward, 0).backward()
    with pytest.raises(hpctrain.ModelError, match=r"^0\.weight has a gradient, but did not .*hpctrain.close\(model\)"):
        optimizer.step()


SEVERAL = READ | NOT_READ | MIXED


@pytest.mark.many_cases
@pytest.mark.parametrize("settings", SEVERAL.values(), ids=SEVERAL)
def test_several_optimizers_are_one_with_several_groups(nodes: Group, settings: dict[str, Any]) -> None:
    def train(several: bool) -> torch.Tensor:
        model = make_model()
        body = {"params": [*model[0].parameters()], "lr": 0.1}
        head = {"params": [*model[2].parameters()], "lr": 0.05}
        groups = [[body], [head]] if several else [[body, head]]
        optimizers = [torch.optim.SGD(its, momentum=0.9) for its in groups]
        assert hpctrain.distribute(model, optimizers, group=nodes, **settings) == (model, optimizers)
        for step in range(4):
            for optimizer in optimizers:
                optimizer.zero_grad()
            (loss_of(model, step) * (nodes.rank + 1)).backward()
            for optimizer in optimizers:
                optimizer.step()
        with hpctrain.consensus(model):
            return weights_of(model)

    if settings.get("strategy") == "parameter_server":
        with pytest.raises(hpctrain.SettingsError, match="only supports one optimizer"):
            train(several=True)
        return
    torch.testing.assert_close(train(several=True), train(several=False), rtol=1e-12, atol=1e-13)


@pytest.mark.parametrize("settings", READ.values(), ids=READ)
def test_optimizers_may_take_turns(nodes: Group, settings: dict[str, Any]) -> None:
    """Over the same weights too: in one phase of a training, and then another."""
    if settings.get("strategy") == "parameter_server":
        return

    def train(**distributed: Any) -> torch.Tensor:
        model = make_model()
        first = torch.optim.SGD(model.parameters(), lr=0.1)
        second = torch.optim.Adam(model[2].parameters(), lr=0.01)
        if distributed:
            hpctrain.distribute(model, [first, second], **distributed)
        for step, optimizer in enumerate([first, first, second, first, second, second]):
            model.zero_grad()
            loss_of(model, step).backward()
            optimizer.step()
        return weights_of(model)

    torch.testing.assert_close(train(group=nodes, **settings), train(), rtol=1e-10, atol=1e-12)


@pytest.mark.parametrize("settings", [{}, {"shard": "gradients"}], ids=["shared", "shard=gradients"])
def test_each_optimizer_may_have_its_own_pass(group: Group, settings: dict[str, Any]) -> None:
    """As in a GAN, where a pass also adds to the gradients that the other optimizer has used."""

    def train(**distributed: Any) -> torch.Tensor:
        model = make_model()
        optimizers = [torch.optim.SGD(model[index].parameters(), lr=0.1) for index in (0, 2)]
        if distributed:
            hpctrain.distribute(model, optimizers, read_gradients=False, **distributed)
        for step, optimizer in enumerate(2 * optimizers):
            optimizer.zero_grad()
            loss_of(model, step).backward()
            optimizer.step()
        optimizers[0].step()
        return weights_of(model)

    torch.testing.assert_close(train(group=group, **settings), train(), rtol=1e-12, atol=1e-13)


def clear(optimizer: torch.optim.Optimizer) -> None:
    optimizer.zero_grad()


def clear_by_hand(optimizer: torch.optim.Optimizer) -> None:
    for parameter in optimizer.param_groups[0]["params"]:
        parameter.grad = None


def set_to_zero(optimizer: torch.optim.Optimizer) -> None:
    optimizer.zero_grad(set_to_none=False)


@pytest.mark.many_cases
@pytest.mark.parametrize("settings", NOT_READ.values(), ids=NOT_READ)
def test_gradients_stay_until_they_are_cleared(nodes: Group, settings: dict[str, Any]) -> None:
    def train(**distributed: Any) -> torch.Tensor:
        model, optimizer = make_trained(**distributed)
        for step, way in enumerate((clear, clear_by_hand, set_to_zero, lambda _: None, clear)):
            loss_of(model, step).backward()
            optimizer.step()
            way(optimizer)
        return agreed_weights(model, is_distributed=bool(distributed))

    if settings.get("strategy") == "parameter_server":
        with pytest.raises(hpctrain.ModelError, match=r"only the parameter servers .* call zero_grad\(\) after it"):
            train(group=nodes, **settings)
    else:
        torch.testing.assert_close(train(group=nodes, **settings), train(), rtol=1e-12, atol=1e-13)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("settings", [*READ.values(), {"read_gradients": False}], ids=[*READ, "not read"])
def test_a_rank_without_a_batch_must_clear_its_gradients_too(nodes: Group, settings: dict[str, Any]) -> None:
    """Else the old mean would be a part of the new one."""
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    hpctrain.distribute(model, optimizer, group=nodes, **settings)

    def train(has_batch: bool) -> None:
        if has_batch:
            optimizer.zero_grad()
            loss_of(model, 0).backward()
        optimizer.step()

    train(True)
    with pytest.raises(hpctrain.ModelError, match=rf"^1 of {nodes.size} ranks .* others have new ones"):
        train(nodes.rank > 0)


@pytest.mark.parametrize("settings", [{}, {"shard": "gradients"}], ids=["shared", "shard=gradients"])
def test_so_must_those_of_a_numpy_model(nodes: Group, settings: dict[str, Any]) -> None:
    model = build_nn(Model(kind="mlp", hidden=[7]), np, input_shape=(4,), num_outputs=3, seed=0, dtype="float64")
    optimizer = build_optimizer(OptimizerSettings(name="sgd"), model.named_parameters())
    hpctrain.distribute(model, optimizer, group=nodes, read_gradients=False, **settings)

    def step() -> None:
        model.backward(model.forward(np.ones((2, 4))))
        optimizer.step()

    step()
    optimizer.zero_grad()
    step()
    for again in (step, optimizer.step):
        with pytest.raises(hpctrain.ModelError, match=rf"^{nodes.size} of {nodes.size} ranks .* used up"):
            again()


@pytest.mark.mpi(min_size=2)
def test_a_rank_without_a_batch_must_clear_those_of_a_numpy_model_too(nodes: Group) -> None:
    model = build_nn(Model(kind="mlp", hidden=[7]), np, input_shape=(4,), num_outputs=3, seed=0, dtype="float64")
    optimizer = build_optimizer(OptimizerSettings(name="sgd"), model.named_parameters())
    hpctrain.distribute(model, optimizer, group=nodes)

    def train(has_batch: bool) -> None:
        if has_batch:
            optimizer.zero_grad()
            model.backward(model.forward(np.ones((2, 4))))
        optimizer.step()

    train(True)
    with pytest.raises(hpctrain.ModelError, match=rf"^1 of {nodes.size} ranks .* others have new ones"):
        train(nodes.rank > 0)


def test_a_part_of_a_gradient_cannot_be_differentiated(nodes: Group) -> None:
    model, _ = make_trained(group=nodes, shard="gradients")
    with pytest.raises(hpctrain.ModelError, match=r"use torch.autograd.grad\(loss, parameters, create_graph=True\)"):
        loss_of(model, 0).backward(create_graph=True)


class Curved(torch.optim.SGD):
    """Differentiates the gradients in its step, as AdaHessian does."""

    def step(self, closure: Any = None) -> None:
        parameters = self.param_groups[0]["params"]
        gradients = [parameter.grad for parameter in parameters]
        products = torch.autograd.grad(gradients, parameters, [*map(torch.ones_like, gradients)])
        with torch.no_grad():
            for gradient, product in zip(gradients, products, strict=True):
                gradient /= 1 + product.abs()
        super().step(closure)


@pytest.mark.filterwarnings("ignore:Using backward.. with create_graph", "ignore:ranks do not share")
@pytest.mark.parametrize("optimizer_class", [torch.optim.SGD, Curved])
def test_the_mean_gradient_can_be_differentiated(nodes: Group, optimizer_class: type[torch.optim.SGD]) -> None:
    """Each rank has its own samples."""

    def train(steps: range, **distributed: Any) -> torch.Tensor:
        model = make_model()
        optimizer = optimizer_class(model.parameters(), lr=0.1)
        if distributed:
            hpctrain.distribute(model, optimizer, **distributed)
        for _ in range(2):
            optimizer.zero_grad()
            (sum(loss_of(model, step) for step in steps) / len(steps)).backward(create_graph=True)
            if optimizer_class is torch.optim.SGD:
                sum(parameter.grad.square().sum() for parameter in model.parameters()).sqrt().backward()
            optimizer.step()
        return weights_of(model)

    found = train(range(nodes.rank, nodes.rank + 1), group=nodes)
    torch.testing.assert_close(found, train(range(nodes.size)), rtol=1e-11, atol=1e-12)


def test_an_optimizer_that_was_not_distributed_is_refused(group: Group) -> None:
    model = make_model()
    body, head = (torch.optim.SGD(model[index].parameters(), lr=0.1) for index in (0, 2))
    hpctrain.distribute(model, body, group=group)
    loss_of(model, 0).backward()
    body.step()
    with pytest.raises(
        hpctrain.ModelError, match=r'SGD\.step\(\) would change "2\.weight", .* this optimizer was not passed'
    ):
        head.step()
    del body
    with pytest.raises(hpctrain.ModelError, match="this optimizer was not passed"):
        head.step()
    with pytest.raises(hpctrain.ModelError, match=r'called before for a model with "2\.weight": call it once'):
        hpctrain.distribute(model[2], head, group=group)
    group.barrier()
    elsewhere = make_model()
    torch.optim.SGD(elsewhere.parameters(), lr=0.1).step()


def test_an_optimizer_of_a_layer_that_came_later_is_refused(group: Group) -> None:
    model = make_model()
    hpctrain.distribute(model, torch.optim.SGD(model.parameters(), lr=0.1), group=group)
    model.append(torch.nn.Linear(6, 6).double())
    loss_of(model, 0).backward()
    with pytest.raises(hpctrain.ModelError, match=r'change "3\.weight", which was added to the model after distribute'):
        torch.optim.SGD(model[3].parameters(), lr=0.1).step()


class Unrolled(torch.nn.Module):
    """One layer computes three steps, and its activations once more in backward, each time in a pass of its own."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder, _, self.step = make_model()
        self.decoder = torch.nn.Linear(6, 6).double()

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.encoder(x)
        for _ in range(3):
            x = checkpoint(self.step, x, use_reentrant=True)
        return self.decoder(x)


@pytest.mark.parametrize(
    "settings", [SHARED, READ["replicated"], {"shard": "gradients", "read_gradients": False}], ids=str
)
def test_no_part_of_a_gradient_is_lost(nodes: Group, settings: dict[str, Any]) -> None:
    """Where ranks sum gradients during the backward pass, a part may come too late."""
    serial, model = Unrolled(), Unrolled()
    hpctrain.distribute(model, torch.optim.SGD(model.parameters(), lr=0.1), group=nodes, **settings)
    if nodes.num_nodes > 1 or "shard" in settings:
        with pytest.raises(hpctrain.ModelError, match="use use_reentrant=False"):
            loss_of(model, 0).backward()
    else:
        for its in (serial, model):
            loss_of(its, 0).backward()
        for its, expected in zip(model.parameters(), serial.parameters(), strict=True):
            torch.testing.assert_close(its.grad, expected.grad, rtol=1e-12, atol=1e-13)
    hpctrain.close(model)


@pytest.mark.parametrize(
    "settings",
    [SHARED, READ["replicated"], *(NOT_READ[f"{name}, not read"] for name in ("shard=gradients", "parameters"))],
    ids=str,
)
def test_hooks_that_are_registered_later_change_what_ranks_average(nodes: Group, settings: dict[str, Any]) -> None:
    def train(**distributed: Any) -> torch.Tensor:
        model = make_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        if distributed:
            hpctrain.distribute(model, optimizer, bucket_bytes=100, **distributed)
        for parameter in model.parameters():
            parameter.register_post_accumulate_grad_hook(halve)
        for step in range(2):
            optimizer.zero_grad()
            loss_of(model, step).backward()
            optimizer.step()
        return agreed_weights(model, is_distributed=bool(distributed))

    torch.testing.assert_close(train(group=nodes, **settings), train(), rtol=1e-12, atol=1e-13)


@pytest.mark.many_cases
@pytest.mark.parametrize("settings", READ.values(), ids=READ)
@pytest.mark.parametrize("is_late", [False, True], ids=["before", "after"])
def test_hooks_of_an_optimizer_change_its_step_and_see_the_new_weights(
    nodes: Group, settings: dict[str, Any], is_late: bool
) -> None:
    """Registered before or after distribute()."""

    def train(**distributed: Any) -> torch.Tensor:
        model = make_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        average = torch.zeros(84).double()

        def replace(*_: Any) -> None:
            for parameter in model.parameters():
                parameter.grad = parameter.grad.clamp(-0.01, 0.01)

        def observe(optimizer: torch.optim.Optimizer, *_: Any) -> None:
            (group,) = optimizer.param_groups
            average.lerp_(torch.cat([parameter.detach().view(-1) for parameter in group["params"]]), 0.5)

        if distributed and is_late:
            hpctrain.distribute(model, optimizer, **distributed)
        optimizer.register_step_pre_hook(replace)
        optimizer.register_step_post_hook(observe)
        if distributed and not is_late:
            hpctrain.distribute(model, optimizer, **distributed)
        for step in range(3):
            optimizer.zero_grad()
            loss_of(model, step).backward()
            optimizer.step()
        return torch.cat([average, weights_of(model)])

    torch.testing.assert_close(train(group=nodes, **settings), train(), rtol=1e-12, atol=1e-13)


class Pushed(torch.optim.SGD):
    """Changes gradients by the norm of their weights in its step, and then makes that of its base class."""

    def step(self, closure: Any = None) -> None:
        for parameter in self.param_groups[0]["params"]:
            if parameter.grad is not None:
                parameter.grad.add_(parameter.detach().norm() * 0.01)
        super().step(closure)


@pytest.mark.parametrize("settings", [{}, {"strategy": "central"}], ids=str)
def test_a_step_within_a_step_is_one(nodes: Group, settings: dict[str, Any]) -> None:
    def train(**distributed: Any) -> torch.Tensor:
        model = make_model()
        optimizer = Pushed(model.parameters(), lr=0.1, momentum=0.9)
        if distributed:
            hpctrain.distribute(model, optimizer, **distributed)
        for step in range(3):
            optimizer.zero_grad()
            loss_of(model, step).backward()
            optimizer.step()
        return weights_of(model)

    torch.testing.assert_close(train(group=nodes, **settings), train(), rtol=1e-12, atol=1e-13)


@pytest.mark.parametrize("settings", READ.values(), ids=READ)
def test_layers_may_exchange_weights_and_gradients(nodes: Group, settings: dict[str, Any]) -> None:
    def train(**distributed: Any) -> torch.Tensor:
        model = make_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        if distributed:
            hpctrain.distribute(model, optimizer, **distributed)
        first, second = model[0].weight, model[2].weight
        for step in range(3):
            optimizer.zero_grad()
            loss_of(model, step).backward()
            first.grad, second.grad = second.grad, first.grad
            optimizer.step()
            first.data, second.data = second.data, first.data.T
        return weights_of(model)

    torch.testing.assert_close(train(group=nodes, **settings), train(), rtol=1e-12, atol=1e-13)


def test_a_step_in_the_middle_of_backward_is_refused(group: Group) -> None:
    """As torch's tutorial has it, to save the memory of gradients."""
    model = make_model()
    optimizers = {parameter: torch.optim.SGD([parameter], lr=0.1) for parameter in model.parameters()}
    hpctrain.distribute(model, [*optimizers.values()], group=group)
    for parameter in model.parameters():
        parameter.register_post_accumulate_grad_hook(lambda its: optimizers[its].step())
    with pytest.raises(hpctrain.ModelError, match=r"call step\(\) after backward\(\)"):
        loss_of(model, 0).backward()


@pytest.mark.parametrize("settings", [{}, {"read_gradients": False}, {"shard": "gradients"}], ids=str)
def test_a_model_that_is_all_in_reentrant_checkpoints_has_the_mean_gradient(
    group: Group, settings: dict[str, Any]
) -> None:
    """Each checkpoint makes the gradients of one layer, and none is said to be missing."""
    serial, model = make_model(), make_model()
    hpctrain.distribute(model, torch.optim.SGD(model.parameters(), lr=0.1), group=group, **settings)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        for its in (serial, model):
            x = torch.ones(2, 6, dtype=torch.double, requires_grad=True)
            for layer in its:
                x = checkpoint(layer, x, use_reentrant=True)
            x.sum().backward()
    for its, expected in zip(model.parameters(), serial.parameters(), strict=True):
        torch.testing.assert_close(its.grad.clone(), expected.grad, rtol=1e-12, atol=1e-13)


@pytest.mark.mpi(min_size=2)
def test_ranks_that_make_different_numbers_of_passes_for_a_step_are_told(group: Group) -> None:
    """The second pass of rank 0 would be averaged with the next step of the others."""
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    hpctrain.distribute(model, optimizer, group=group, gradient_sync="replicated")
    loss_of(model, 0).backward()
    if group.rank:
        optimizer.step()
    with pytest.raises(hpctrain.ModelError, match="different numbers of backward passes for a step"):
        loss_of(model, 0).backward()


@pytest.mark.many_cases
@pytest.mark.parametrize("settings", SEVERAL.values(), ids=SEVERAL)
def test_groups_of_parameters_may_come_later(nodes: Group, settings: dict[str, Any]) -> None:
    """As layers that are trained only from some step on."""
    if settings.get("strategy") == "parameter_server":  # which refuses it
        return

    def train(**distributed: Any) -> torch.Tensor:
        model = make_model()
        optimizer = torch.optim.Adam(model[2].parameters(), lr=0.01)
        if distributed:
            hpctrain.distribute(model, optimizer, **distributed)
        for step in range(4):
            if step == 2:
                optimizer.add_param_group({"params": [*model[0].parameters()], "lr": 0.02})
            model.zero_grad()
            loss_of(model, step).backward()
            optimizer.step()
        return agreed_weights(model, is_distributed=bool(distributed))

    torch.testing.assert_close(train(group=nodes, **settings), train(), rtol=1e-10, atol=1e-12)
