"""Weights that get memory later are, bit for bit, those that the same function makes at once."""

from __future__ import annotations

import copy
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import numpy as np
import pytest
import torch
from support.user_modules import ModuleAlone
from torch import nn

from hpctrain.errors import ModelError
from hpctrain.model_parallel.pipeline.torch_blocks import ModuleBlocks
from hpctrain.parallel.adapters.torch_checks import check_optimizer
from hpctrain.torch_support.tracing.torch_deferred_init import deferred_init, materialize, stand_in, why_whole

WIDTH = 130  # a matrix of so many rows and columns is a large tensor


def linear(change: Callable[[nn.Linear], object] = lambda _: None) -> nn.Linear:
    layer = nn.Linear(WIDTH, 2 * WIDTH)
    change(layer)
    return layer


def tied() -> nn.Module:
    """As GPT-2 is written: weights are drawn twice, and embedding and head are one."""
    module = nn.Sequential(nn.Embedding(300, WIDTH), nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, 300, bias=False))
    module[2].weight = module[0].weight
    module.apply(lambda its: its.weight.data.normal_(std=0.02) if hasattr(its, "weight") else None)
    return module


def depends_on_numbers(layer: nn.Linear) -> None:
    """Makes decisions by weights, from the sight of which code must not see that they have no memory."""
    assert not layer.weight.is_meta
    table = torch.outer(torch.arange(300.0, device=layer.weight.device), torch.ones(WIDTH))
    layer.register_buffer("table", table)
    layer.plain = [table.t()]
    layer.weight.data[2:4] = table[5:7]
    if layer(table).std() > 1:
        layer.weight.data /= layer.weight.std().item()


def train(layer: nn.Linear) -> None:
    optimizer = torch.optim.SGD(layer.parameters(), lr=0.1, momentum=0.9)
    for _ in range(2):
        layer(torch.randn(3, WIDTH)).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()


def draw_by_generators(layer: nn.Linear) -> None:
    generator = torch.Generator().manual_seed(3)
    layer.weight.data.normal_(generator=generator)
    layer.weight.data += torch.from_numpy(np.random.normal(size=layer.weight.shape))


def initialised(name: str) -> Callable[[], nn.Module]:
    return lambda: linear(lambda its: getattr(nn.init, name)(its.weight))


MADE = {
    **{name: initialised(name) for name in ("eye_", "orthogonal_", "trunc_normal_", "xavier_normal_", "zeros_")},
    "sparse": lambda: linear(lambda its: nn.init.sparse_(its.weight, 0.1)),
    "wide trunc_normal_": lambda: linear(lambda its: nn.init.trunc_normal_(its.weight, std=1.0)),
    "tied": tied,
    "copies": lambda: nn.TransformerEncoder(nn.TransformerEncoderLayer(WIDTH, 2, 64, batch_first=True), 2),
    "recurrent": lambda: nn.LSTM(WIDTH, WIDTH, 2),
    "normalised": lambda: nn.utils.parametrizations.spectral_norm(linear()),
    "another dtype": lambda: linear().double(),
    "by numbers": lambda: linear(depends_on_numbers),
    "trained": lambda: linear(train),
    "generators": lambda: linear(draw_by_generators),
}


@pytest.mark.parametrize("name", MADE)
def test_deferred_weights_have_the_same_bits(name: str) -> None:
    found = []
    for make in (MADE[name], partial(deferred_init, MADE[name])):
        torch.manual_seed(5)
        np.random.seed(5)
        module = make()
        found.append((module, torch.rand(3)))
    (expected, drawn), (module, drawn_then) = found
    assert why_whole(module) == []
    assert any(its.is_meta for its in module.parameters())
    assert torch.equal(drawn, drawn_then)  # the generator is where it would be
    objects = [*module.parameters()]
    materialize(module.parameters())
    assert all(its is other for its, other in zip(objects, module.parameters(), strict=True))
    weights = {**expected.state_dict(), **dict(expected.named_buffers())}
    assert {**module.state_dict(), **dict(module.named_buffers())}.keys() == weights.keys()
    for its, tensor in weights.items():
        own = module.get_parameter(its) if its in dict(module.named_parameters()) else module.state_dict()[its]
        assert torch.equal(own, tensor), its


def test_tensors_that_are_no_weights_have_memory_at_once() -> None:
    layer = deferred_init(MADE["by numbers"])
    assert torch.equal(layer.table[:, 0], torch.arange(300.0))
    assert layer.plain[0].data_ptr() == layer.table.data_ptr()


def test_only_the_blocks_of_a_stage_get_memory() -> None:
    module = deferred_init(lambda: nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(4))))
    stand_in(module, torch.float64)
    module.double()
    blocks = ModuleAlone(module, torch.ones(2, WIDTH).double())
    blocks.check_blocks(same_bits=False)
    blocks.build({1: range(1, 3)})
    whole = 8 * WIDTH * WIDTH
    assert [its.weight.untyped_storage().nbytes() >= whole for its in module] == [False, True, True, False]


def test_blocks_in_another_order_are_seen_without_memory() -> None:
    class Net(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(2))

        def pipeline_blocks(self) -> list[nn.Module]:
            return [*self.layers]

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            return self.layers[0](self.layers[1](x))

    module = deferred_init(Net)
    stand_in(module)
    with pytest.raises(ModelError, match="do not compute the same as its forward"):
        ModuleBlocks(module).check(torch.ones(2, WIDTH), same_bits=False)


def read_a_file(layer: nn.Linear) -> None:
    layer.weight.data = torch.from_numpy(np.ones((2 * WIDTH, WIDTH), np.float32))


def catch(layer: nn.Linear) -> None:
    with suppress(Exception):
        layer.weight.detach().numpy()[:] = 1


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (lambda: linear(lambda its: its.weight.detach().numpy().fill(1)), r"numpy\(\) of a large tensor"),
        (lambda: linear(catch), r"numpy\(\) of a large tensor"),
        (lambda: linear(read_a_file), "incompatible tensor type"),
        (lambda: nn.utils.skip_init(nn.Linear, WIDTH, WIDTH), 'on the device "meta"'),
    ],
)
def test_a_module_that_cannot_be_recorded_is_whole_and_says_why(make: Callable[[], nn.Module], reason: str) -> None:
    torch.manual_seed(5)
    expected = make()
    torch.manual_seed(5)
    module = deferred_init(make)
    assert not any(its.is_meta for its in module.parameters())
    with pytest.raises(AssertionError, match=reason):
        raise AssertionError(*why_whole(module))
    assert module.weight.shape == expected.weight.shape
    assert torch.equal(module.bias, expected.bias) or "skip" in reason or "meta" in reason


def test_an_error_of_the_function_is_its_own() -> None:
    with pytest.raises(RuntimeError, match="cannot be multiplied"):
        deferred_init(lambda: linear()(torch.ones(2, 3)))


def test_weights_that_were_changed_before_they_had_memory_are_refused() -> None:
    state = linear().state_dict()
    changed = deferred_init(linear)
    with pytest.warns(UserWarning, match="no-op"):
        changed.load_state_dict(state)
    for module in (changed, deferred_init(linear).double()):
        with pytest.raises(ModelError, match="changed after hpctrain"):
            materialize(module.parameters())


def test_a_copy_of_a_deferred_module_is_refused_by_name() -> None:
    module = copy.deepcopy(deferred_init(linear))
    assert module.weight.is_meta  # and distribute() refuses such


def test_an_optimizer_that_has_made_state_without_memory_is_refused() -> None:
    model = deferred_init(nn.Linear, 200, 200)
    with pytest.raises(ModelError, match="Eager initialises its state immediately"):
        check_optimizer(type("Eager", (torch.optim.Adagrad,), {})(model.parameters()))
    check_optimizer(torch.optim.Adagrad(model.parameters()))
    check_optimizer(torch.optim.Adam(model.parameters()))
