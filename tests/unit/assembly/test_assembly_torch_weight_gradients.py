"""Gradients that are made in two halves or added up in place are those of autograd, whatever the model is made of."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from hpctrain.assembly import torch_weight_gradients
from hpctrain.assembly.torch_weight_gradients import WeightGradients, _add
from hpctrain.errors import ModelError
from hpctrain.nn.torch_transformer import Positions
from hpctrain.parallel.torch_activation_checkpointing import recompute_activations

pytestmark = pytest.mark.filterwarnings("ignore:.*weight_norm.* is deprecated")

SIZES = (3, 1, 4)  # samples of passes in flight


class Tied(nn.Module):
    """One matrix is table, hidden layer and head, with a parameter of the module's own in between."""

    def __init__(self) -> None:
        super().__init__()
        self.table, self.hidden = nn.Embedding(6, 6), nn.Linear(6, 6)
        self.hidden.weight = self.table.weight
        self.scale = nn.Parameter(torch.ones(6))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        hidden = self.hidden(self.hidden(self.table(x)) * self.scale)
        return nn.functional.linear(hidden, self.table.weight)


class Lengths(nn.Module):
    """Of complex numbers."""

    def __init__(self, layer: nn.Module) -> None:
        super().__init__()
        self.layer = layer

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.layer(torch.complex(x, x.flip(1))).abs()


def frozen(layer: nn.Module, *names: str) -> nn.Module:
    for name in names:
        layer.get_parameter(name).requires_grad_(False)
    return layer


IMAGE, TOKENS = (4, 6, 5), (7,)
# Of each: the model, the shape of a sample, and how many layers put off what they have to do.
MODELS: dict[str, tuple[Callable[[], nn.Module], tuple[int, ...], int]] = {
    "linear": (lambda: nn.Linear(5, 3), (5,), 1),
    "linear at positions": (lambda: nn.Linear(5, 3, bias=False), (4, 5), 1),
    "linear between others": (lambda: nn.Sequential(nn.Unflatten(1, (2, 3)), nn.Linear(3, 4)), (6,), 1),
    "conv 1d": (lambda: nn.Conv1d(4, 6, 3, stride=2, padding=1), (4, 9), 1),
    "conv 2d": (lambda: nn.Conv2d(4, 6, (3, 2), dilation=2, groups=2, bias=False), IMAGE, 1),
    "conv 3d": (lambda: nn.Conv3d(1, 2, 2, padding=1), (1, 3, 4, 2), 1),
    "conv, padded as it likes": (lambda: nn.Conv2d(4, 6, 3, padding="same"), IMAGE, 0),
    "conv, padded by what is there": (lambda: nn.Conv2d(4, 6, 3, padding=1, padding_mode="circular"), IMAGE, 0),
    "embedding": (lambda: nn.Embedding(6, 4), TOKENS, 1),
    "embedding with padding": (lambda: nn.Embedding(6, 4, padding_idx=2, scale_grad_by_freq=True), TOKENS, 1),
    "sparse embedding": (lambda: nn.Embedding(6, 4, sparse=True), TOKENS, 0),
    "positions": (lambda: Positions(8, 5, torch.float64), (7, 5), 0),
    "layer norm": (lambda: nn.LayerNorm(5), (4, 5), 0),
    "group norm": (lambda: nn.GroupNorm(2, 4), IMAGE, 0),
    "rms norm": (lambda: nn.RMSNorm(5), (4, 5), 0),
    "tied": (Tied, TOKENS, 3),
    "frozen": (
        lambda: nn.Sequential(frozen(nn.Linear(5, 5), "weight", "bias"), frozen(nn.Linear(5, 5), "bias")),
        (5,),
        1,
    ),
    "complex": (lambda: Lengths(nn.Linear(5, 3, dtype=torch.complex128)), (5,), 0),
    "weight norm": (lambda: nn.utils.weight_norm(nn.Linear(5, 3)), (5,), 0),
    "changed in place": (lambda: nn.Sequential(nn.Linear(5, 5), nn.ReLU(inplace=True), nn.Linear(5, 5)), (5,), 2),
}


def make(name: str) -> nn.Module:
    torch.manual_seed(0)
    model = MODELS[name][0]().double()
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.copy_(torch.randn_like(parameter))
    return model


def draw_inputs(name: str) -> list[torch.Tensor]:
    torch.manual_seed(1)
    shape = MODELS[name][1]
    if shape == TOKENS:
        return [torch.randint(0, 6, (size, *shape)) for size in SIZES]
    return [torch.randn(size, *shape, dtype=torch.float64, requires_grad=True) for size in SIZES]


def gradients(model: nn.Module) -> dict[str, torch.Tensor]:
    return {name: its.grad.to_dense() for name, its in model.named_parameters() if its.grad is not None}


def assert_same(found: nn.Module, expected: nn.Module) -> None:
    assert gradients(found).keys() == gradients(expected).keys() != set()
    torch.testing.assert_close(gradients(found), gradients(expected), rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize("name", MODELS)
def test_weight_halves_may_come_late_and_in_another_order(name: str) -> None:
    whole, halves = make(name), make(name)
    split = WeightGradients(halves)
    expected, inputs = draw_inputs(name), draw_inputs(name)
    outputs = [halves(x) for x in inputs]
    by_output = [torch.randn_like(its) for its in outputs]
    for index in (1, 2, 0):
        whole(expected[index]).backward(by_output[index])
    later = {
        index: split.backward_input((outputs[index] * by_output[index]).sum(), inputs[index]) for index in (2, 0, 1)
    }
    assert gradients(halves) == {}
    assert {len(half.layers) for half in later.values()} == {MODELS[name][2]}
    for index in (1, 2, 0):
        later[index].backward()
        if inputs[index].requires_grad:
            torch.testing.assert_close(inputs[index].grad, expected[index].grad, rtol=1e-12, atol=1e-12)
    assert_same(halves, whole)


@pytest.mark.parametrize("name", MODELS)
def test_a_whole_pass_is_as_ever(name: str) -> None:
    plain, ready = make(name), make(name)
    split = WeightGradients(ready)
    for model in (plain, ready):
        model(draw_inputs(name)[0]).square().sum().backward()
    assert_same(ready, plain)
    split.close()
    assert all("forward" not in vars(module) for module in ready.modules())


IN_PLACE = {"linear": 1, "linear at positions": 1, "linear between others": 1, "embedding": 1, "tied": 3, "frozen": 1}


@pytest.mark.parametrize("in_halves", [False, True])
@pytest.mark.parametrize("name", MODELS)
def test_passes_add_to_the_gradients_that_are_there(
    name: str, in_halves: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    added = []
    monkeypatch.setattr(torch_weight_gradients, "_LARGE", 0)
    monkeypatch.setattr(torch_weight_gradients, "_add", lambda *its, add=_add: added.append(add(*its)) or added[-1])
    plain, ready = make(name), make(name)
    gradients_of_weights, seen = WeightGradients(ready, in_halves), []
    for parameter in filter(lambda its: its.requires_grad, ready.parameters()):
        parameter.register_post_accumulate_grad_hook(seen.append)
    for number, (x, same) in enumerate(zip(draw_inputs(name), draw_inputs(name), strict=True)):
        plain(x).square().sum().backward()
        gradients_of_weights.add_in_place = number < 2
        seen.clear()
        loss = ready(same).square().sum()
        if in_halves:
            gradients_of_weights.backward_input(loss, same).backward()
        else:
            loss.backward()
        assert {id(its) for its in seen} == {id(its) for its in ready.parameters() if its.grad is not None}
    assert_same(ready, plain)
    expected = IN_PLACE.get(name, 2 if name == "changed in place" else 0)
    assert added.count(True) == expected  # in the second pass: the first one found nothing, the last one may not


def test_a_gradient_that_somebody_wants_to_see_is_not_added_in_place() -> None:
    layer, seen = nn.Linear(300, 300), []
    WeightGradients(layer, in_halves=False).add_in_place = True
    layer.weight.register_hook(lambda its: seen.append(its.sum()))
    for _ in range(2):
        layer(torch.ones(2, 300)).sum().backward()
    assert seen == [180_000, 180_000]


def test_activations_that_are_computed_again() -> None:
    def make_blocks() -> nn.Module:
        torch.manual_seed(0)
        return nn.Sequential(*(nn.Sequential(nn.Linear(5, 5), nn.Tanh(), nn.LayerNorm(5)) for _ in range(3))).double()

    whole, halves = make_blocks(), make_blocks()
    recompute_activations(halves)
    split, x = WeightGradients(halves), torch.ones(2, 5, dtype=torch.float64)
    whole(x).square().sum().backward()
    later = [split.backward_input(its.square().sum(), None) for its in (halves(x), halves(x))]
    later[1].backward()
    assert len(later[1].layers) == 3
    assert_same(halves, whole)


def test_listeners_see_one_ordinary_pass() -> None:
    """A shared weight too is there once, when all of its gradient is."""
    model, whole = make("tied"), make("tied")
    split, seen = WeightGradients(model), []
    for name, parameter in model.named_parameters():
        parameter.register_post_accumulate_grad_hook(lambda its, name=name: seen.append((name, its.grad.clone())))
    x = draw_inputs("tied")[0]
    whole(x).sum().backward()
    later = split.backward_input(model(x).sum(), None)
    assert seen == []
    later.backward()
    assert len(seen) == 3
    torch.testing.assert_close(dict(seen), gradients(whole), rtol=1e-12, atol=1e-12)


def test_what_would_see_half_a_gradient_is_refused() -> None:
    model = nn.Sequential(nn.Linear(3, 3), nn.LayerNorm(3))
    split, x = WeightGradients(model), torch.ones(2, 3, requires_grad=True)
    with pytest.raises(ModelError, match="use_reentrant=False"):
        split.backward_input(checkpoint(model, x, use_reentrant=True).sum(), x)


def test_hooks_of_parameters_get_their_gradient_once() -> None:
    model, x, seen = nn.Sequential(nn.LayerNorm(3), nn.Linear(3, 3)), torch.randn(2, 3, requires_grad=True), []
    expected = torch.autograd.grad(model(x).square().sum(), [*model.parameters()])
    split = WeightGradients(model)
    for parameter in model.parameters():
        parameter.register_hook(lambda gradient: seen.append(gradient) or gradient * 2)
    split.backward_input(model(x).square().sum(), x).backward()
    torch.testing.assert_close([parameter.grad / 2 for parameter in model.parameters()], [*expected])
    assert len(seen) == len(expected)


class Squashing(nn.Sequential):
    """torch compiles no `forward` of its own layers."""

    def __init__(self) -> None:
        super().__init__(nn.Linear(3, 3))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self[0](x).tanh()


@pytest.mark.slow
def test_compiled_layers_compute_their_gradients_in_the_first_half() -> None:
    whole = nn.Sequential(Squashing(), nn.Linear(3, 3)).double()
    halves, x = deepcopy(whole), torch.randn(2, 3, dtype=torch.float64)
    halves[0].compile(backend="aot_eager")
    half = WeightGradients(halves).backward_input(halves(x).square().sum(), None)
    assert (len(half.layers), len(half.made)) == (1, 2)
    half.backward()
    whole(x).square().sum().backward()
    assert_same(halves, whole)
