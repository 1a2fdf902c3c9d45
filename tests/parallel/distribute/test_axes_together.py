"""A user's module on several of the axes domain, tensor and pipeline at once trains as in one plain torch process."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

import hpctrain
from hpctrain import Group, classes, column, divided, row, split
from hpctrain.parallel.registry import synchronizer_of

TOKENS, CLIP_NORM = 7, 0.05
BATCHES = ((5, 20), (1, 24), (3, 20))
"""Numbers of samples and of rows. With one sample, some ranks get no outputs."""
summed = partial(hpctrain.cross_entropy, reduction="sum")


class UNet(nn.Module):
    def __init__(self, dropout: float) -> None:
        super().__init__()
        self.first, self.norm = nn.Conv2d(2, 8, 3, padding=1), nn.GroupNorm(4, 8)
        self.dropout, self.second = nn.Dropout(dropout), nn.Conv2d(8, 4, 3, padding=1)
        self.down, self.deep_norm = nn.Conv2d(4, 5, 3, stride=2, padding=1), nn.GroupNorm(1, 5)
        self.statistics, self.deep = nn.BatchNorm2d(5), nn.Conv2d(5, 4, 3, padding=1)
        self.up, self.last = nn.ConvTranspose2d(4, 4, 2, stride=2), nn.Conv2d(8, 3, 1)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        skip = self.second(self.dropout(self.norm(self.first(x)).relu()))
        x = self.deep(self.statistics(functional.gelu(self.deep_norm(self.down(skip)))))
        return self.last(torch.cat([skip, self.up(x)], 1))


def classifier(dropout: float) -> nn.Module:
    """A CNN with an MLP as its head."""
    first = nn.Conv2d(2, 6, 3, padding=1), nn.GroupNorm(2, 6), nn.MaxPool2d(2), nn.Dropout(dropout)
    head = nn.Flatten(), nn.Linear(4, 9), nn.Tanh(), nn.Dropout(dropout), nn.Linear(9, TOKENS)
    return nn.Sequential(*first, nn.Conv2d(6, 4, 3), nn.Tanh(), nn.AdaptiveAvgPool2d(1), *head)


def signals(dropout: float) -> nn.Module:
    """The rows are the features of a linear layer."""
    return nn.Sequential(nn.Conv1d(2, 3, 3, padding=1), nn.Linear(20, 6), nn.Dropout(dropout), nn.Linear(6, 2))


class Block(nn.Module):
    def __init__(self, dropout: float) -> None:
        super().__init__()
        self.num_heads, self.norm, self.of_heads = 4, nn.LayerNorm(8), nn.Linear(2, 2)
        self.qkv, self.projection = nn.Linear(8, 24), nn.Linear(8, 8)
        self.mlp = nn.Sequential(nn.Linear(8, 11), nn.LayerNorm(11), nn.GELU(), nn.Dropout(dropout), nn.Linear(11, 8))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        q, k, v = self.qkv(self.norm(x)).unflatten(2, (3, self.num_heads, 2)).permute(2, 0, 3, 1, 4)
        mixed = functional.scaled_dot_product_attention(self.of_heads(q), k, v, is_causal=True)
        x = x + self.projection(mixed.transpose(1, 2).flatten(2))
        return x + self.mlp(x)


class GPT(nn.Module):
    """Lists no blocks: stages run its `forward`."""

    def __init__(self, dropout: float) -> None:
        super().__init__()
        self.tokens, self.positions = nn.Embedding(TOKENS, 8), nn.Embedding(24, 8)
        self.blocks = nn.ModuleList(Block(dropout) for _ in range(4))
        self.head = nn.Linear(8, TOKENS)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        x = self.tokens(tokens) + self.positions(torch.arange(tokens.shape[1]))
        for block in self.blocks:
            x = block(x)
        return self.head(x)


def images(number: int, height: int) -> torch.Tensor:
    return torch.from_numpy(np.random.default_rng(number).normal(size=(number, 2, height, 8)))


def tokens(number: int, length: int) -> torch.Tensor:
    return torch.from_numpy(np.random.default_rng(number).integers(TOKENS, size=(number, length)))


def squares(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return (outputs.flatten(1) - targets[:, None]).square().sum()


@dataclass(frozen=True)
class Case:
    make: Callable[[float], nn.Module]
    placements: dict[str, Any]
    inputs: Callable[[int, int], torch.Tensor]
    targets: Callable[[int, int], torch.Tensor] = lambda number, _: torch.arange(number) % TOKENS
    loss: Callable[..., torch.Tensor] = summed


CASES = {
    "unet": Case(
        UNet,
        {"first": column(), "norm": split(), "second": row(), "down": column(), "deep_norm": split()}
        | {"statistics": split(), "deep": row(), "last": column(gather=True)},
        images,
        loss=squares,
    ),
    "classifier": Case(classifier, {"0": column(), "1": split(), "4": row(), "8": column(), "11": row()}, images),
    "signals": Case(signals, {"1": column(), "3": row()}, lambda number, _: images(number, 20)[..., 0], loss=squares),
    "gpt": Case(
        GPT,
        {"tokens": row(), "blocks.*": divided("num_heads"), "blocks.*.qkv": column(3), "blocks.*.projection": row()}
        | {"blocks.*.mlp.0": column(), "blocks.*.mlp.1": split(), "blocks.*.mlp.4": row(), "head": classes()},
        tokens,
        lambda number, length: tokens(number, length).flip(1),
    ),
}


@dataclass(frozen=True)
class Trained:
    losses: list[float]
    norms: list[float]
    state: dict[str, torch.Tensor]


def create(case: Case, dropout: float, dtype: torch.dtype = torch.float64) -> tuple[Any, torch.optim.Optimizer]:
    torch.manual_seed(3)
    model = case.make(dropout).to(dtype)
    return model, torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.9)


def train_alone(case: Case, dropout: float = 0.0) -> Trained:
    model, optimizer = create(case, dropout)
    losses, norms = [], []
    for size in BATCHES:
        torch.manual_seed(size[0])
        optimizer.zero_grad()
        loss = case.loss(model(case.inputs(*size)), case.targets(*size)) / size[0]
        loss.backward()
        losses.append(loss.item())
        norms.append(nn.utils.clip_grad_norm_(model.parameters(), CLIP_NORM).item())
        optimizer.step()
    return Trained(losses, norms, model.state_dict())


def train(group: Group, case: Case, dropout: float = 0.0, **settings: Any) -> Trained:
    """The state is that of `consensus`, of all stages; `close` must leave the same."""
    model, optimizer = create(case, dropout, torch.float32 if "precision" in settings else torch.float64)
    if "tensor" in settings:
        settings["placements"] = case.placements
    settings |= {"group": group, "clip_norm": CLIP_NORM, "example_inputs": (case.inputs(2, 20),)}
    model, optimizer = hpctrain.distribute(model, optimizer, **settings)
    number, count = hpctrain.replica(model)
    losses, norms = [], []
    for size in BATCHES:
        torch.manual_seed(size[0])
        optimizer.zero_grad()
        inputs, targets = case.inputs(*size)[number::count], case.targets(*size)[number::count]
        losses.append(hpctrain.forward_backward(model, case.loss, inputs, targets))
        optimizer.step()
        norms.append(synchronizer_of(model, "train()").gradient_norm)
    with hpctrain.consensus(model):
        state = group.comm.gather_objects({name: x.clone() for name, x in model.state_dict().items()})[0]
    hpctrain.close(model)
    for name, x in model.state_dict().items():
        torch.testing.assert_close(x.to(state[name].dtype), state[name], rtol=0, atol=0, msg=name)
    if "pipeline" not in settings:
        assert model(case.inputs(2, 20)).requires_grad
    return Trained(losses, norms, state)


def assert_same(found: Trained, expected: Trained) -> None:
    np.testing.assert_allclose(found.losses, expected.losses, rtol=1e-11)
    np.testing.assert_allclose(found.norms, expected.norms, rtol=1e-11)
    torch.testing.assert_close(found.state, {**expected.state}, rtol=1e-10, atol=1e-12)


@pytest.mark.mpi(min_size=4)
@pytest.mark.parametrize("name", CASES)
@pytest.mark.many_cases
def test_domain_with_tensor(group: Group, name: str) -> None:
    """Dropout has the masks of one process too."""
    case = CASES[name]
    assert_same(train(group, case, 0.2, domain=group.size // 2, tensor=2), train_alone(case, 0.2))


@pytest.mark.mpi(min_size=4)
@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("classifier", {"cut": [3]}),
        ("classifier", {"cut": [1, 4, 9], "schedule": "zb_v"}),
        ("gpt", {"schedule": "zero_bubble"}),
    ],
    ids=str,
)
def test_domain_with_stages(group: Group, name: str, settings: dict[str, Any]) -> None:
    case = CASES[name]
    assert_same(train(group, case, domain=2, pipeline=2, micro_batches=2, **settings), train_alone(case))


@pytest.mark.mpi(min_size=4)
def test_stages_drop_the_same_activations_with_domain(group: Group) -> None:
    stages = partial(train, group, CASES["classifier"], 0.2, pipeline=2, micro_batches=2, cut=[3])
    assert_same(stages(domain=2), stages())


@pytest.mark.slow
@pytest.mark.mpi(min_size=4)
@pytest.mark.parametrize("settings", [{"tensor": 2, "shard": "parameters"}, {"pipeline": 2}], ids=str)
def test_remaining_ranks_are_a_third_axis(group: Group, settings: dict[str, Any]) -> None:
    """On 8 ranks: replicas of split layers and samples, and split layers in stages."""
    third = {} if "tensor" in settings else {"tensor": group.size // 4}
    assert_same(train(group, CASES["gpt"], domain=2, **settings, **third), train_alone(CASES["gpt"]))


@pytest.mark.mpi(min_size=2)
def test_central_tensor_communication(group: Group, monkeypatch: pytest.MonkeyPatch) -> None:
    algorithms, all_reduce = set(), Group.all_reduce

    def noted(self: Group, *args: Any, **kwargs: Any) -> Any:
        algorithms.add(kwargs.get("algorithm"))
        return all_reduce(self, *args, **kwargs)

    monkeypatch.setattr(Group, "all_reduce", noted)
    case = Case(classifier, {"8": column(), "11": row()}, images)
    assert_same(train(group, case, tensor=group.size, tensor_communication="central"), train_alone(case))
    assert "naive" in algorithms


@pytest.mark.slow
@pytest.mark.mpi(min_size=4)
@pytest.mark.filterwarnings("ignore:ranks do not share the memory")
@pytest.mark.parametrize("axis", ["pipeline", pytest.param("domain", marks=pytest.mark.slow)])
def test_tensor_and_another_axis_in_16_bits(group: Group, axis: str) -> None:
    """Updates are as close to those of float64 as without the tensor axis."""
    case = CASES["gpt"]
    before, exact = create(case, 0.0)[0].state_dict(), train_alone(case)
    rounded, found = (train(group, case, precision="bf16_mixed", **{axis: 2}, **more) for more in ({}, {"tensor": 2}))

    def distance(state: dict[str, torch.Tensor]) -> float:
        return float(torch.cat([(state[name] - x).flatten() for name, x in exact.state.items()]).norm())

    np.testing.assert_allclose(found.losses, rounded.losses, rtol=2**-6)
    np.testing.assert_allclose(found.norms, rounded.norms, rtol=2**-5)
    assert distance(found.state) < 1.5 * distance(rounded.state) < 0.5 * distance(before)


@pytest.mark.mpi(min_size=4)
@pytest.mark.filterwarnings("ignore:ranks do not share the memory")
@pytest.mark.parametrize(("precision", "dtype"), [("full", torch.float32), ("bf16_mixed", torch.bfloat16)])
def test_running_statistics_in_32_bits(group: Group, precision: str, dtype: torch.dtype) -> None:
    """The checks compute in 64 bits, and mixed precision keeps only BatchNorm in 32."""
    case = CASES["unet"]
    settings: dict[str, Any] = {"placements": case.placements, "example_inputs": (images(2, 20).float(),)}
    model, optimizer = create(case, 0.0, torch.float32)
    hpctrain.distribute(model, optimizer, group=group, precision=precision, domain=2, tensor=2, **settings)
    size = BATCHES[0]
    loss = hpctrain.forward_backward(model, case.loss, images(*size).to(dtype), case.targets(*size).float())
    assert loss == pytest.approx(train_alone(case).losses[0], rel=4 * torch.finfo(dtype).eps)
    hpctrain.close(model)


@pytest.mark.slow
@pytest.mark.mpi(min_size=4)
def test_fewer_heads_than_ranks_on_both_axes(group: Group) -> None:
    def make(dropout: float) -> nn.Module:
        model = GPT(dropout)
        for block in model.blocks:
            block.num_heads, block.qkv, block.projection = 2, nn.Linear(8, 12), nn.Linear(4, 8)
        return model

    case = replace(CASES["gpt"], make=make)
    assert_same(train(group, case, domain=2, tensor=2), train_alone(case))


@pytest.mark.mpi(min_size=4)
def test_all_ranks_refuse_the_other_samples_of_one(group: Group) -> None:
    case = CASES["classifier"]
    settings: dict[str, Any] = {"placements": case.placements, "example_inputs": (images(2, 20),)}
    model, _ = hpctrain.distribute(*create(case, 0.0), group=group, domain=group.size // 2, tensor=2, **settings)
    with pytest.raises(hpctrain.ModelError, match="the ranks of a replica got different samples"):
        hpctrain.forward_backward(model, case.loss, images(2, 20) + (group.rank == 3), case.targets(2, 20))
    hpctrain.close(model)


@pytest.mark.mpi(min_size=4)
def test_a_stage_cannot_begin_with_a_layer_for_rows_and_whole_samples(group: Group) -> None:
    tanh = nn.Tanh()
    model = nn.Sequential(nn.Conv2d(2, 1, 1), tanh, nn.Flatten(), nn.Linear(160, 3), tanh).double()
    settings: dict[str, Any] = {"domain": 2, "pipeline": 2, "cut": [1], "example_inputs": (images(2, 20),)}
    optimizer = torch.optim.SGD(model.parameters())
    with pytest.raises(hpctrain.ModelError, match='a stage begins with "1", which the model calls for activations of'):
        hpctrain.distribute(model, optimizer, group=group, **settings)
    assert len(optimizer.param_groups[0]["params"]) == 4
