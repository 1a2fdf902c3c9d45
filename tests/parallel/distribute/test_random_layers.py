"""Dropout and other random layers in the stages of a loop: new numbers in each pass, and the same on every mesh."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

import hpctrain
from hpctrain import Group, predict

pytestmark = pytest.mark.mpi(min_size=2)
WIDTH = 8


class Applying(nn.Linear):
    """A function after a linear layer, and a dropout layer for it to use."""

    def __init__(self, function: Callable[[Any, torch.Tensor], torch.Tensor], dropout: nn.Module | None = None) -> None:
        super().__init__(WIDTH, WIDTH)
        self.function, self.dropout = function, dropout or nn.Dropout(0.5)

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        return self.function(self, super().forward(input))


class Attention(nn.MultiheadAttention):
    def forward(self, x: torch.Tensor) -> torch.Tensor:  # type: ignore[override]
        return super().forward(x, x, x)[0]


class Unlisted(nn.Module):
    """Is cut with example inputs. One dropout layer is used outside of the layers."""

    def __init__(self, layers: nn.Sequential) -> None:
        super().__init__()
        self.layers, self.dropout = nn.ModuleList(layers), nn.Dropout(0.2)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.dropout(x)
        for layer in self.layers:
            x = layer(x)
        return self.dropout(x)  # type: ignore[no-any-return]


SHARED = nn.Dropout(0.3)
BLOCKS: dict[str, Callable[[], nn.Module]] = {
    "twice": lambda: Applying(lambda layer, x: layer.dropout(x) + layer.dropout(x)),
    "shared": lambda: Applying(lambda layer, x: layer.dropout(x), SHARED),
    "channels": lambda: Applying(lambda layer, x: layer.dropout(x), nn.Dropout1d(0.3)),
    "alpha": lambda: Applying(lambda layer, x: layer.dropout(x), nn.AlphaDropout(0.3)),
    "function": lambda: Applying(lambda layer, x: functional.dropout(x.relu_(), 0.3, layer.training)),
    "noise": lambda: Applying(lambda layer, x: layer.dropout(x + torch.randn_like(x)) * torch.rand(len(x), 1, 1)),
    "one number": lambda: Applying(lambda _, x: x * torch.rand(())),
    "encoder": lambda: nn.TransformerEncoderLayer(WIDTH, 2, 16, batch_first=True),
    "attention": lambda: Attention(WIDTH, 2, dropout=0.3, batch_first=True),
}


def make(block: Callable[[], nn.Module]) -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(*(block() for _ in range(4))).double()


def samples(number: int = 6) -> torch.Tensor:
    return torch.randn(number, 5, WIDTH, generator=torch.Generator().manual_seed(1), dtype=torch.double)


def in_stages(group: Group, model: nn.Module, **options: Any) -> tuple[nn.Module, torch.optim.Optimizer]:
    options = {"pipeline": group.size, **options}
    return hpctrain.distribute(model, torch.optim.SGD(model.parameters(), lr=0.01), group=group, **options)


def train(model: nn.Module, optimizer: torch.optim.Optimizer, seed: int | None = 3) -> list[float]:
    if seed is not None:
        torch.manual_seed(seed)
    number, count = hpctrain.replica(model)
    losses, inputs = [], samples()[number::count]
    for _ in range(2):
        optimizer.zero_grad()
        losses.append(hpctrain.forward_backward(model, lambda x, y: (x - y).square().mean((1, 2)), inputs, inputs))
        optimizer.step()
    return losses


@pytest.mark.parametrize(
    "kind", [kind if kind in ("noise", "encoder") else pytest.param(kind, marks=pytest.mark.slow) for kind in BLOCKS]
)
def test_random_numbers_are_new_in_each_pass_and_the_same_on_every_mesh(group: Group, kind: str) -> None:
    """With 4 ranks, the second mesh has two replicas."""
    expected = train(*in_stages(group, make(BLOCKS[kind]), micro_batches=6))
    stages = 2 if group.size == 4 else group.size
    cut = {"cut": [3]} if stages == 2 else {}
    other = {"pipeline": stages, "micro_batches": stages, "schedule": "zero_bubble", "example_inputs": samples(2)}
    model, optimizer = in_stages(group, make(BLOCKS[kind]), **other, **cut)
    assert train(model, optimizer) == pytest.approx(expected, rel=1e-11)
    assert not torch.equal(predict(model, samples()), predict(model, samples()))


@pytest.mark.parametrize("kind", ["shared", pytest.param("encoder", marks=pytest.mark.slow)])
def test_so_are_those_of_a_module_that_does_not_list_its_blocks(group: Group, kind: str) -> None:
    def losses(**options: Any) -> list[float]:
        return train(*in_stages(group, Unlisted(make(BLOCKS[kind])), example_inputs=samples(2), **options))

    other = {"pipeline": 2, "cut": [1]} if group.size != 3 else {}
    assert losses(micro_batches=6) == pytest.approx(losses(micro_batches=3, **other), rel=1e-11)


def test_each_call_of_a_layer_has_its_own_mask(group: Group) -> None:
    """Also on different stages. The layer stays the object that the user has."""
    dropout = nn.Dropout(0.5)
    layers = [nn.Linear(64, 64, bias=False) for _ in range(4)]
    for layer in layers:
        nn.init.eye_(layer.weight)
    model, _ = in_stages(group, nn.Sequential(*(block for layer in layers for block in (layer, dropout))))
    assert model[1] is dropout
    kept = (predict(model, torch.ones(64, 64)) > 0).float().mean()
    assert kept == pytest.approx(1 / 16, abs=0.015)
    dropout.p = 0.0
    assert torch.equal(predict(model, torch.ones(4, 64)), torch.ones(4, 64))


def test_masks_follow_the_generator_of_rank_0(group: Group) -> None:
    def losses(seed: int) -> list[float]:
        return train(*in_stages(group, make(BLOCKS["noise"])), seed)

    assert losses(0) == losses(group.rank) != losses(1)
    model, optimizer = in_stages(group, make(BLOCKS["noise"]))
    train(model, optimizer)
    state = torch.get_rng_state()
    expected = predict(model, samples())
    torch.manual_seed(9)
    torch.set_rng_state(state)
    assert torch.equal(predict(model, samples()), expected)


def test_without_random_layers_the_generator_is_left_alone(group: Group) -> None:
    model, optimizer = in_stages(group, make(BLOCKS["twice"]).eval())
    state = torch.get_rng_state()
    train(model, optimizer, seed=None)
    assert torch.equal(torch.get_rng_state(), state)


@pytest.mark.parametrize("reentrant", [False, True])
def test_a_checkpoint_draws_the_same_numbers_again(group: Group, reentrant: bool) -> None:
    def part(layer: Any, x: torch.Tensor) -> torch.Tensor:
        return functional.dropout(layer.dropout(x).tanh(), 0.2).sin()

    def again(layer: Any, x: torch.Tensor) -> torch.Tensor:
        return checkpoint(part, layer, x, use_reentrant=reentrant)  # type: ignore[no-any-return]

    def losses(half: Callable[[Any, torch.Tensor], torch.Tensor]) -> list[float]:
        return train(*in_stages(group, make(lambda: Applying(lambda layer, x: half(layer, half(layer, x))))))

    assert losses(again) == pytest.approx(losses(part), rel=1e-12)


def test_layers_outside_of_a_pass_draw_as_ever(group: Group) -> None:
    model, _ = in_stages(group, make(BLOCKS["twice"]), example_inputs=samples(2))
    with hpctrain.consensus(model), torch.no_grad():
        assert not torch.equal(model(samples(2)), model(samples(2)))


def test_numbers_that_belong_to_no_sample_are_refused(group: Group) -> None:
    model, optimizer = in_stages(group, make(lambda: Applying(lambda _, x: x + torch.randn(WIDTH))))
    said = r'the layer "0" \(Applying\) draws random numbers of shape \(8,\) in randn\(\), for 1 samples'
    with pytest.raises(hpctrain.HpctrainError, match=said):
        train(model, optimizer)
