"""Layers of a torch module of one's own, shared out by placements, train as the whole one does in one process."""

from __future__ import annotations

from copy import deepcopy
from functools import partial
from importlib import import_module
from typing import Any

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy, scaled_dot_product_attention
from torch.utils.checkpoint import checkpoint

import hpctrain
from hpctrain import Group, classes, column, divided, replicated, row, split
from hpctrain.arrays.library import on_host
from hpctrain.comm.solo import Solo
from hpctrain.errors import ModelError, SettingsError
from hpctrain.job import settings as job
from hpctrain.models.build import build_nn
from hpctrain.nn.dropout import key_dropout
from hpctrain.nn.loss import cross_entropy as nn_cross_entropy
from hpctrain.nn.sequential import Sequential
from hpctrain.optim.adam import Adam
from hpctrain.torch_support.torch_part import unmarked

HEADS, HEAD, TOKENS, CONTEXT = 12, 2, 11, 5
WIDTH = HEADS * HEAD
summed = partial(cross_entropy, reduction="sum")


class Attention(torch.nn.Module):
    """Written by hand, with a norm of queries, and one key and value for all heads or one for each."""

    def __init__(self, *, multi_query: bool) -> None:
        super().__init__()
        self.num_heads = HEADS
        self.query = torch.nn.Linear(WIDTH, WIDTH)
        self.key_value = torch.nn.Linear(WIDTH, 2 * HEAD if multi_query else 2 * WIDTH)
        self.query_norm = torch.nn.LayerNorm(HEAD)
        self.projection = torch.nn.Linear(WIDTH, WIDTH)
        torch.nn.init.zeros_(self.projection.weight)  # hides what is before it

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        query = self.query(x).unflatten(2, (self.num_heads, HEAD)).transpose(1, 2)
        key, value = self.key_value(x).unflatten(2, (2, -1, HEAD)).permute(2, 0, 3, 1, 4)
        key, value = (its.expand(-1, self.num_heads, -1, -1) for its in (key, value))
        mixed = scaled_dot_product_attention(self.query_norm(query), key, value, is_causal=True)
        return self.projection(mixed.transpose(1, 2).flatten(2))


class Block(torch.nn.Module):
    def __init__(self, *, multi_query: bool) -> None:
        super().__init__()
        self.norm = torch.nn.LayerNorm(WIDTH)
        self.attention = Attention(multi_query=multi_query)
        self.expansion = torch.nn.Linear(WIDTH, 3 * WIDTH, bias=False)
        self.dropout = torch.nn.Dropout(0.2)
        self.contraction = torch.nn.Linear(3 * WIDTH, WIDTH)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = x + self.attention(self.norm(x))
        return x + self.dropout(self.contraction(self.dropout(self.expansion(x).relu())))


class Transposed(torch.nn.Module):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x.transpose(1, 2)


class Model(torch.nn.Module):
    def __init__(self, *, multi_query: bool) -> None:
        super().__init__()
        self.embedding = torch.nn.Embedding(TOKENS, WIDTH)
        self.blocks = torch.nn.ModuleList(Block(multi_query=multi_query) for _ in range(2))
        self.head = torch.nn.Linear(WIDTH, TOKENS)
        self.last = Transposed()

    def pipeline_blocks(self) -> list[torch.nn.Module]:
        return [self.embedding, *self.blocks, self.head, self.last]

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        for block in self.pipeline_blocks():
            x = block(x)
        return x


PLACEMENTS: dict[str, Any] = {
    "blocks.*.attention": divided("num_heads"),
    "blocks.*.attention.query": column(),
    "blocks.*.attention.key_value": column(2),
    "blocks.*.attention.projection": row(),
    "blocks.*.expansion": column(),
    "blocks.*.contraction": row(),
    "head": column(gather=True),
}
MULTI_QUERY = {**PLACEMENTS, "blocks.*.attention.key_value": replicated()}


def make(*, multi_query: bool = False) -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    model = Model(multi_query=multi_query).double()
    return model, torch.optim.AdamW(model.parameters(), lr=0.01)


def samples(step: int) -> tuple[torch.Tensor, torch.Tensor]:
    tokens = torch.from_numpy(np.random.default_rng(step).integers(0, TOKENS, (12, CONTEXT + 1)))
    return tokens[:, :-1], tokens[:, 1:]


def tensors(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> dict[str, torch.Tensor]:
    """Weights, and moments of gradients."""
    moments = {
        f"{name}/{kind}": its.clone()
        for name, parameter in model.named_parameters()
        for kind, its in optimizer.state.get(parameter, {}).items()
    }
    return {**{name: its.clone() for name, its in model.state_dict().items()}, **moments}


@pytest.mark.mpi(min_size=2)
@pytest.mark.many_cases
@pytest.mark.parametrize("multi_query", [False, True])
@pytest.mark.parametrize("settings", [{}, {"gradient_sync": "replicated"}, {"shard": "optimizer"}], ids=str)
def test_an_ordinary_loop_trains_as_in_one_process(group: Group, multi_query: bool, settings: dict[str, Any]) -> None:
    """Also dropout of whole and split activations, and a penalty. Afterwards the model is whole, and goes on alone."""
    placements = MULTI_QUERY if multi_query else PLACEMENTS
    graphs = []  # the last loss of a script is alive at `distribute` and at `close`

    def train(model: torch.nn.Module, optimizer: torch.optim.Optimizer, steps: range) -> list[float]:
        losses = []
        for step in steps:
            inputs, targets = samples(step)
            optimizer.zero_grad()
            torch.manual_seed(step)
            loss = cross_entropy(model(inputs), targets)
            (loss + 0.01 * sum(its.square().sum() for its in model.parameters())).backward()
            optimizer.step()
            losses.append(float(loss.detach()))
        graphs.append(loss)
        return losses

    serial = make(multi_query=multi_query)
    expected = [*train(*serial, range(3))]
    after_three, last = tensors(*serial), train(*serial, range(3, 4))
    for size in (its for its in (1, 2, 3, 4) if group.size % its == 0):
        model, optimizer = make(multi_query=multi_query)
        first = train(model, optimizer, range(1))
        hpctrain.distribute(
            model,
            optimizer,
            group=group,
            tensor=size,
            placements=placements,
            example_inputs=(samples(9)[0][:2],),
            **settings,
        )
        assert model.blocks[0].expansion.weight.shape == (3 * WIDTH, WIDTH)
        assert unmarked(model.blocks[0].expansion.weight).shape == (3 * WIDTH // size, WIDTH)
        np.testing.assert_allclose([*first, *train(model, optimizer, range(1, 3))], expected, rtol=1e-12)
        with hpctrain.consensus(model):
            for name, its in model.state_dict().items():
                torch.testing.assert_close(its, after_three[name], rtol=1e-10, atol=1e-12)
            assert type(model.head) is torch.nn.Linear
        hpctrain.close(model)
        for name, its in tensors(model, optimizer).items():
            torch.testing.assert_close(its, after_three[name], rtol=1e-10, atol=1e-12, msg=name)
        np.testing.assert_allclose(train(model, optimizer, range(3, 4)), last, rtol=1e-12)


class Recomputed(Block):
    """One dropout layer in both halves, whose activations are computed once more in backward, the last ones first."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        halves = (
            lambda x: self.dropout(self.attention(self.norm(x))),
            lambda x: self.contraction(self.dropout(self.expansion(x).relu())),
        )
        for half in halves:
            x = x + checkpoint(half, x, use_reentrant=False)
        return x


@pytest.mark.mpi(min_size=2)
def test_dropout_drops_the_same_when_it_is_computed_again(group: Group) -> None:
    """Though an evaluation, or another pass, has come in between."""

    def train(**settings: Any) -> dict[str, torch.Tensor]:
        model, _ = make()
        model.blocks = torch.nn.ModuleList(Recomputed(multi_query=False).double() for _ in range(2))
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
        if settings:
            hpctrain.distribute(model, optimizer, tensor=group.size, example_inputs=(samples(9)[0][:2],), **settings)
        for step in range(2):
            inputs, targets = samples(step)
            with torch.no_grad():
                model.eval()(inputs)
            model.train()
            optimizer.zero_grad()
            torch.manual_seed(step)
            sum(cross_entropy(model(inputs), targets) for _ in range(2)).backward()
            optimizer.step()
        if settings:
            hpctrain.close(model)
        return tensors(model, optimizer)

    if HEADS % group.size == 0:
        expected = train()
        for name, its in train(group=group, placements=PLACEMENTS).items():
            torch.testing.assert_close(its, expected[name], rtol=1e-10, atol=1e-12, msg=name)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("stops_at", ["optimizer", "gradients", "parameters"])
@pytest.mark.many_cases
def test_one_call_trains_on_data_and_tensor_axes(group: Group, stops_at: str) -> None:
    """With clipped gradients, and the state shared out over replicas too."""

    def train(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> list[float]:
        losses, (number, count) = [], hpctrain.replica(model)
        for step in range(3):
            inputs, targets = samples(step)
            optimizer.zero_grad()
            loss = hpctrain.forward_backward(model, summed, inputs[number::count], targets[number::count])
            optimizer.step()
            losses.append(loss)
        return losses

    def made(group: Group, **settings: Any) -> tuple[torch.nn.Module, torch.optim.Optimizer]:
        model, optimizer = make()
        for block in model.blocks:
            block.dropout.p = 0.0  # is each replica's own
        return hpctrain.distribute(model, optimizer, group=group, clip_norm=0.1, read_gradients=False, **settings)

    serial = made(Group(Solo()))
    expected = train(*serial)
    for size in (its for its in (2, 3, 4) if group.size % its == 0):
        model, optimizer = made(
            group, tensor=size, shard=stops_at, placements=PLACEMENTS, example_inputs=(samples(9)[0][:2],)
        )
        np.testing.assert_allclose(train(model, optimizer), expected, rtol=1e-12)
        hpctrain.close(model)
        for name, its in tensors(model, optimizer).items():
            torch.testing.assert_close(its, tensors(*serial)[name], rtol=1e-10, atol=1e-12, msg=name)


class Tied(torch.nn.Module):
    """The head has the weights of the embedding, and a norm lies between two layers that ranks share out."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens = torch.nn.Embedding(TOKENS, WIDTH)
        self.expansion, self.norm = torch.nn.Linear(WIDTH, 2 * WIDTH), torch.nn.LayerNorm(2 * WIDTH)
        self.contraction, self.head = torch.nn.Linear(2 * WIDTH, WIDTH), torch.nn.Linear(WIDTH, TOKENS, bias=False)
        self.head.weight = self.tokens.weight

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.tokens(x)
        return self.head(x + self.contraction(self.norm(self.expansion(x)).relu()))


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("in_one_call", [False, True])
def test_no_rank_has_the_logits_of_all_classes(group: Group, in_one_call: bool) -> None:
    summed_over_tokens = partial(hpctrain.cross_entropy, label_smoothing=0.1, reduction="sum")
    placements = {"tokens": row(), "expansion": column(), "norm": split(), "contraction": row(), "head": classes()}

    def trained(group: Group, **settings: Any) -> tuple[list[float], dict[str, torch.Tensor]]:
        torch.manual_seed(0)
        model = Tied().double()
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
        hpctrain.distribute(model, optimizer, group=group, clip_norm=0.5, read_gradients=False, **settings)
        number, count = hpctrain.replica(model)
        losses = []
        for step in range(3):
            inputs, targets = samples(step)
            optimizer.zero_grad()
            own = inputs[number::count], targets[number::count]
            if in_one_call:
                losses.append(hpctrain.forward_backward(model, summed_over_tokens, *own))
            else:
                loss = hpctrain.cross_entropy(model(own[0]), own[1], label_smoothing=0.1)
                loss.backward()
                losses.append(float(loss.detach()))
            optimizer.step()
        hpctrain.close(model)
        return losses, tensors(model, optimizer)

    expected, weights = trained(Group(Solo()))
    size = next(its for its in (4, 3, 2, 1) if group.size % its == 0)
    losses, found = trained(group, tensor=size, placements=placements, example_inputs=(samples(9)[0][:2],))
    if size == group.size:
        np.testing.assert_allclose(losses, expected, rtol=1e-12)
    for name, its in found.items():
        torch.testing.assert_close(its, weights[name], rtol=1e-10, atol=1e-12, msg=name)


@pytest.mark.mpi(min_size=2)
def test_a_copy_has_the_same_parts_and_ranks(group: Group) -> None:
    """As torch.optim.swa_utils.AveragedModel makes one."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(8, 12), torch.nn.Linear(12, 3)).double()
    inputs = torch.randn(4, 8).double()
    expected = model(inputs)
    options: dict[str, Any] = {"placements": {"0": column(), "1": row()}, "example_inputs": (inputs,)}
    hpctrain.distribute(model, torch.optim.SGD(model.parameters()), group=group, tensor=group.size, **options)
    copied = deepcopy(model)
    with torch.no_grad():
        for its in model.parameters():
            its.zero_()
        torch.testing.assert_close(copied(inputs), expected.detach())


class Layers(torch.nn.Module):
    """Does not list its blocks."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens, self.head = torch.nn.Embedding(TOKENS, WIDTH), torch.nn.Linear(WIDTH, TOKENS)
        self.layers = torch.nn.ModuleList(torch.nn.Linear(WIDTH, WIDTH) for _ in range(3))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.tokens(x)
        for layer in self.layers:
            x = layer(x).tanh()
        return self.head(x)


@pytest.mark.mpi(min_size=4)
def test_the_last_stage_has_the_logits_of_some_classes(group: Group) -> None:
    def loss(group: Group, **settings: Any) -> float:
        torch.manual_seed(0)
        model = Layers().double()
        model, _ = hpctrain.distribute(model, torch.optim.SGD(model.parameters()), group=group, **settings)
        number, count = hpctrain.replica(model)
        own = (its[number::count] for its in samples(0))
        return hpctrain.forward_backward(model, partial(hpctrain.cross_entropy, reduction="sum"), *own)

    options = {"placements": {"head": classes()}, "example_inputs": (samples(9)[0][:2],)}
    if group.size % 4 == 0:
        assert loss(group, pipeline=2, tensor=2, **options) == pytest.approx(loss(Group(Solo())), rel=1e-12)


@pytest.mark.mpi(min_size=2)
def test_tokens_and_channels_are_shared_out(group: Group) -> None:
    """Tokens make the columns and the last numbers of images, in whose rows the first convolution sees channels.

    Of what ranks share out, they also keep means and variances.
    """
    placements = {"0": row(), "1": column(), "2": split(), "4": split(), "5": row(), "6": column(gather=True)}
    tokens = torch.from_numpy(np.random.default_rng(0).integers(0, TOKENS, (6, 8, 9)))

    def trained(**settings: Any) -> dict[str, torch.Tensor]:
        torch.manual_seed(0)
        last = [torch.nn.Conv2d(7, 6, (1, 3), stride=2), torch.nn.Conv2d(6, 5, 1), torch.nn.GroupNorm(1, 5)]
        first = [torch.nn.Embedding(TOKENS, 7, padding_idx=3), torch.nn.Conv2d(8, 7, 3, padding=1, bias=False)]
        between = [torch.nn.BatchNorm2d(7), torch.nn.GELU(), torch.nn.Conv2d(7, 7, 3, padding=1, groups=7)]
        model = torch.nn.Sequential(*first, *between, *last).double()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        if settings:
            hpctrain.distribute(model, optimizer, group=group, example_inputs=(tokens[:2],), **settings)
        for _ in range(2):
            optimizer.zero_grad()
            (model(tokens) - 1).pow(4).mean().backward()
            optimizer.step()
        if settings:
            hpctrain.close(model)
        return model.state_dict()

    expected = trained()
    size = next(its for its in (4, 3, 2, 1) if group.size % its == 0)
    for name, its in trained(tensor=size, placements=placements).items():
        torch.testing.assert_close(its, expected[name], rtol=1e-11, atol=1e-13, msg=name)


@pytest.mark.mpi(min_size=2)
def test_with_16_bits_updates_are_those_of_32(group: Group) -> None:
    """But for what bfloat16 rounds in one process too. Afterwards the weights have 32 bits again."""

    def updates(group: Group, **settings: Any) -> dict[str, torch.Tensor]:
        model, _ = make()
        model.float().eval()
        before = {name: its.clone() for name, its in model.state_dict().items()}
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        hpctrain.distribute(model, optimizer, group=group, **settings)
        for step in range(3):
            inputs, targets = samples(step)
            optimizer.zero_grad()
            cross_entropy(model(inputs).float(), targets).backward()
            optimizer.step()
        hpctrain.close(model)
        return {name: its - before[name] for name, its in model.state_dict().items()}

    expected, rounded = updates(Group(Solo())), updates(Group(Solo()), precision="bf16_mixed")
    placed = {"tensor": group.size, "placements": PLACEMENTS, "example_inputs": (samples(9)[0][:2],)}
    for name, its in updates(group, precision="bf16_mixed", **placed).items():
        assert its.dtype == torch.float32
        lost = (rounded[name] - expected[name]).norm()
        assert (its - expected[name]).norm() <= 2 * lost + 0.02 * expected[name].norm(), name


@pytest.mark.slow
@pytest.mark.mpi(min_size=4)
@pytest.mark.parametrize("schedule", ["1f1b", "zero_bubble"])
def test_stages_share_out_their_layers(group: Group, schedule: str) -> None:
    """They drop the same activations as stages of whole layers, and end with the same weights."""
    found = []
    for shared in ({}, {"tensor": 2, "placements": PLACEMENTS, "example_inputs": (samples(9)[0][:2],)}):
        stages = {"pipeline": 2, "micro_batches": 4, "schedule": schedule, "clip_norm": 0.1}
        model, optimizer = make()
        model, optimizer = hpctrain.distribute(model, optimizer, group=group, **stages, **shared)
        number, count = hpctrain.replica(model)
        losses = []
        for step in range(3):
            inputs, targets = samples(step)
            optimizer.zero_grad()
            losses.append(hpctrain.forward_backward(model, summed, inputs[number::count], targets[number::count]))
            optimizer.step()
        with hpctrain.consensus(model):
            weights = {name: its.clone() for name, its in model.state_dict().items()}
        if shared:
            with pytest.raises(ModelError, match="got different samples"):
                hpctrain.forward_backward(model, summed, inputs + group.rank % 2, targets)
        hpctrain.close(model)
        for name, its in model.state_dict().items():
            torch.testing.assert_close(its, weights[name], rtol=0, atol=0)
        told = group.comm.gather_objects(weights)
        found.append((losses, {name: its for stage in told for name, its in stage.items()}))
    (expected, whole), (losses, weights) = found
    np.testing.assert_allclose(losses, expected, rtol=1e-12)
    assert weights.keys() == whole.keys()
    for name, its in weights.items():  # queries begin with tiny gradients, of which AdamW makes steps like any other
        torch.testing.assert_close(its, whole[name], rtol=1e-10, atol=1e-10, msg=name)


def without(name: str) -> dict[str, Any]:
    return {pattern: its for pattern, its in PLACEMENTS.items() if pattern != name}


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    ("placements", "multi_query", "message"),
    [
        ({**PLACEMENTS, "blocks.*.expantion": column()}, False, r'"blocks.\*.expantion"; did you mean "blocks.\*.exp'),
        (
            {**PLACEMENTS, "blocks.*.attention.key_value": column()},
            False,
            r'"blocks.0.attention": .* contains several matrices',
        ),
        (without("blocks.*.attention.key_value"), True, r'Place "blocks.\*.attention.key_value" by repl'),
    ],
)
def test_placements_that_do_not_meet_are_refused(
    group: Group, placements: dict[str, Any], multi_query: bool, message: str
) -> None:
    """On all ranks, and the model is as it was. Others: test_parallel_tensor_torch_placement_check.py."""
    model, optimizer = make(multi_query=multi_query)
    before = tensors(model, optimizer)
    size = next(its for its in (2, 3, 5, 7) if group.size % its == 0)
    with pytest.raises(ModelError, match=message):
        hpctrain.distribute(
            model, optimizer, group=group, tensor=size, placements=placements, example_inputs=(samples(9)[0][:2],)
        )
    torch.testing.assert_close(tensors(model, optimizer), before, rtol=0, atol=0)


@pytest.mark.mpi(min_size=2)
def test_ranks_of_one_replica_must_compute_the_same_samples(group: Group) -> None:
    model, optimizer = make()
    placements = {"head": column(gather=True)}
    inputs, _ = samples(0)
    with pytest.raises(SettingsError, match="needs placements of the layers"):
        hpctrain.distribute(model, optimizer, group=group, tensor=group.size)
    whole_matrices = torch.optim.Adafactor(model.parameters())
    with pytest.raises(SettingsError, match="parts of matrices, and the optimizer Adafactor"):
        hpctrain.distribute(
            model, whole_matrices, group=group, tensor=group.size, placements=placements, example_inputs=(inputs[:2],)
        )
    hpctrain.distribute(
        model, optimizer, group=group, tensor=group.size, placements=placements, example_inputs=(inputs[:2],)
    )
    with pytest.raises(ModelError, match="got different samples, but must compute the same"):
        model(inputs[group.rank :][:2])
    hpctrain.close(model)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("library", ["numpy", "cupy"])
def test_layers_of_numpy_train_as_in_one_process(group: Group, library: str) -> None:
    """On CuPy, or its stand-in, too."""
    xp = import_module(library)
    width, samples = 12, 6
    random = np.random.default_rng(0)
    tokens, targets = random.integers(0, TOKENS, (2, samples, CONTEXT))

    def made() -> tuple[Sequential, Adam]:
        settings = job.Model(kind="transformer", layers=2, width=width, heads=12, dropout=0.2)
        model = build_nn(settings, xp, input_shape=(CONTEXT,), num_outputs=TOKENS, seed=1, dtype="float64")
        return model, Adam(model.named_parameters(), lr=0.01)

    def train(model: Sequential, optimizer: Adam, steps: range) -> list[float]:
        losses = []
        for step in steps:
            optimizer.zero_grad()
            key_dropout(model, step, np.arange(samples))
            loss, gradient, _ = nn_cross_entropy(xp, model.forward(xp.asarray(tokens)), xp.asarray(targets))
            model.backward(gradient)
            optimizer.step()
            losses.append(loss)
        return losses

    placements = {
        "*.qkv": column(3),
        "*.expansion": column(),
        "*.projection": row(),
        "8": column(gather=True),
    }
    serial = made()
    expected = train(*serial, range(4))
    for size in (its for its in (2, 3, 4) if group.size % its == 0):
        model, optimizer = made()
        first = train(model, optimizer, range(1))
        with pytest.raises(ModelError, match=r'"4.projection": split_linear needs features .* gets whole activations'):
            hpctrain.distribute(
                model, optimizer, group=group, tensor=size, placements={"*.projection": row(), "*.qkv": column(3)}
            )
        hpctrain.distribute(model, optimizer, group=group, tensor=size, placements=placements)
        np.testing.assert_allclose([*first, *train(model, optimizer, range(1, 3))], expected[:3], rtol=1e-12)
        with hpctrain.consensus(model):
            assert dict(model.named_parameters())["4.expansion.weight"].value.shape == (4 * width, width)
        hpctrain.close(model)
        np.testing.assert_allclose(train(model, optimizer, range(3, 4)), expected[3:], rtol=1e-12)
        for (name, own), (_, whole) in zip(model.named_parameters(), serial[0].named_parameters(), strict=True):
            np.testing.assert_allclose(on_host(own.value), on_host(whole.value), rtol=1e-10, atol=1e-12, err_msg=name)
