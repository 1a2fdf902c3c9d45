"""Models written as pretrained ones are train on any mesh as in one process, and stay as they are written.

Their layers take masks besides activations, and return tuples; weights are stored transposed; the head has those of the
embedding; several tensors go in by name, and what comes out has names too.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Any

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy, scaled_dot_product_attention

import hpctrain
from hpctrain import Group, column, divided, row
from hpctrain.errors import ModelError

HEADS, HEAD, TOKENS, CONTEXT = 12, 2, 11, 5
WIDTH = HEADS * HEAD


class Product(torch.nn.Module):
    """Its weight is (inputs, outputs)."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.randn(inputs, outputs) / inputs**0.5)
        self.bias = torch.nn.Parameter(torch.zeros(outputs))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return torch.addmm(self.bias, x.view(-1, x.shape[-1]), self.weight).view(*x.shape[:-1], len(self.bias))


class Layer(torch.nn.Module):
    def __init__(self, dropout: float) -> None:
        super().__init__()
        self.kind, self.split_size, self.dropout = "causal", WIDTH, dropout
        self.norm = torch.nn.LayerNorm(WIDTH)
        self.distance = torch.nn.Embedding(CONTEXT, HEADS)  # how it counts for each head
        self.qkv, self.projection = Product(WIDTH, 3 * WIDTH), Product(WIDTH, WIDTH)
        self.expansion, self.contraction = Product(WIDTH, 2 * WIDTH), Product(2 * WIDTH, WIDTH)

    def forward(self, x: torch.Tensor, *, mask: torch.Tensor, scale: torch.Tensor) -> tuple[torch.Tensor, None]:
        heads = [
            its.unflatten(2, (-1, HEAD)).transpose(1, 2) for its in self.qkv(self.norm(x)).split(self.split_size, 2)
        ]
        distances = (torch.arange(CONTEXT)[:, None] - torch.arange(CONTEXT)).abs()
        bias = self.distance(distances).permute(2, 0, 1).masked_fill(~mask, -1e9)
        mixed = scaled_dot_product_attention(*heads, bias, dropout_p=self.dropout if self.training else 0.0)
        x = x + self.projection(mixed.transpose(1, 2).flatten(2)) * scale
        return x + self.contraction(self.expansion(x).relu()), None


class Output(OrderedDict[str, Any]):
    """What it has is there by name, as an attribute."""

    __getattr__ = OrderedDict.__getitem__


class Decoder(torch.nn.Module):
    def __init__(self, dropout: float = 0.0, *, skips: bool = False) -> None:
        super().__init__()
        self.tokens, self.positions = torch.nn.Embedding(TOKENS, WIDTH), torch.nn.Embedding(CONTEXT, WIDTH)
        self.scale = torch.nn.Parameter(torch.ones(1))  # for each layer
        self.layers = torch.nn.ModuleList(Layer(dropout) for _ in range(4))
        self.norm, self.head = torch.nn.LayerNorm(WIDTH), torch.nn.Linear(WIDTH, TOKENS, bias=False)
        self.head.weight = self.tokens.weight
        self.skips = skips

    def forward(self, tokens: torch.Tensor, attended: torch.Tensor) -> Output:
        x = first = self.tokens(tokens) + self.positions.weight
        masks = {"causal": attended[:, None, None, :] & torch.ones(CONTEXT, CONTEXT).tril().bool()}
        for layer in self.layers:
            x = layer(x, mask=masks[layer.kind], scale=self.scale)[0]
            first = x if layer is self.layers[0] else first
        return Output(loss=None, logits=self.head(self.norm(x + first if self.skips else x)))


def make(**options: Any) -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    model = Decoder(**options).double()
    return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def samples(step: int, number: int = 12) -> tuple[dict[str, torch.Tensor], torch.Tensor]:
    random = np.random.default_rng(step)
    tokens = torch.from_numpy(random.integers(0, TOKENS, (number, CONTEXT + 1)))
    attended = torch.arange(CONTEXT) >= torch.from_numpy(random.integers(0, CONTEXT - 1, (number, 1)))
    attended[:, 0] = True  # else the first position has nothing to attend to
    return {"tokens": tokens[:, :-1], "attended": attended}, tokens[:, 1:]


def summed(output: Output, targets: torch.Tensor) -> torch.Tensor:
    return cross_entropy(output.logits.flatten(0, 1), targets.flatten(), reduction="sum") / CONTEXT


def train(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> list[float]:
    number, count = hpctrain.replica(model)
    losses = []
    for step in range(3):
        inputs, targets = samples(step)
        optimizer.zero_grad()
        mine = {name: its[number::count] for name, its in inputs.items()}
        losses.append(hpctrain.forward_backward(model, summed, mine, targets[number::count]))
        optimizer.step()
    return losses


PLACEMENTS = {
    "layers.*": divided("split_size"),
    "layers.*.distance": column(),
    "layers.*.qkv": column(3),
    "layers.*.projection": row(),
    "layers.*.expansion": column(),
    "layers.*.contraction": row(),
}


@pytest.mark.mpi(min_size=2)
@pytest.mark.many_cases
@pytest.mark.parametrize("schedule", ["1f1b", "zb_v"])
def test_they_train_in_stages_and_in_parts(group: Group, schedule: str) -> None:
    serial, optimizer = make()
    expected = []
    for inputs, targets in map(samples, range(3)):
        optimizer.zero_grad()
        loss = summed(serial(**inputs), targets) / len(targets)
        loss.backward()
        optimizer.step()
        expected.append(float(loss.detach()))
    weights = serial.state_dict()
    for stages in (its for its in (1, 2, 3, 4) if group.size % its == 0 and (its < 3 or schedule == "1f1b")):
        parts = group.size // stages
        shared = {"tensor": parts, "placements": PLACEMENTS} if parts > 1 else {}
        cut = {"pipeline": stages, "schedule": schedule} if stages > 1 else {}
        model, optimizer = make()
        kinds = [type(its) for its in model.modules()]
        made, optimizer = hpctrain.distribute(
            model, optimizer, group=group, example_inputs=samples(9, 2)[0], **shared, **cut
        )
        np.testing.assert_allclose(train(made, optimizer), expected, rtol=1e-12)
        if stages > 1:
            with pytest.raises(ModelError, match="the stages of the model are on several ranks"):
                model(**samples(0)[0])
        with hpctrain.consensus(made):
            if group.rank == 0:
                whole, _ = make()
                whole.load_state_dict(made.state_dict())
                assert made.state_dict()["head.weight"].data_ptr() == made.state_dict()["tokens.weight"].data_ptr()
                for name, its in whole.state_dict().items():
                    torch.testing.assert_close(its, weights[name], rtol=1e-10, atol=1e-12)
        hpctrain.close(made)
        for name, its in made.state_dict().items():
            torch.testing.assert_close(its, weights[name], rtol=1e-10, atol=1e-12)
        assert {*chain_names(group, made)} == {*weights}
        assert [type(its) for its in model.modules()] == kinds


@pytest.mark.mpi(min_size=4)
def test_a_plan_of_the_model_itself_may_divide_weights_that_stages_share(group: Group) -> None:
    """As that of small models of transformers, whose head has the weights of the embedding."""
    serial = hpctrain.distribute(*make(), group=group.alone())
    expected = train(*serial)
    model, optimizer = make()
    model.tensor_placements = lambda: {**PLACEMENTS, "head": column(gather=True)}  # type: ignore[assignment]
    made = hpctrain.distribute(
        model, optimizer, group=group, pipeline=2, tensor=group.size // 2, example_inputs=samples(9, 2)[0]
    )
    np.testing.assert_allclose(train(*made), expected, rtol=1e-12)


def chain_names(group: Group, model: torch.nn.Module) -> list[str]:
    """Of all that ranks hold."""
    return [name for names in group.comm.gather_objects([*model.state_dict()]) for name in names]


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    ("options", "examples", "text"),
    [
        ({}, (), r"a Decoder does not define where .* example_inputs="),
        ({"skips": True}, samples(9, 2)[0], r'layer 3 of "layers" needs more than one tensor from those before it'),
        ({}, {"tokens": torch.zeros(2, 2).long()}, "the model raises an error for them"),
    ],
)
def test_what_stages_would_compute_otherwise_is_refused_by_all(
    group: Group, options: dict[str, Any], examples: Any, text: str
) -> None:
    with pytest.raises(ModelError, match=text):
        hpctrain.distribute(*make(**options), group=group, pipeline=group.size, example_inputs=examples)


@pytest.mark.mpi(min_size=2)
def test_all_stages_need_the_same_inputs(group: Group) -> None:
    inputs, targets = samples(0)
    model, _ = hpctrain.distribute(*make(), group=group, pipeline=group.size, example_inputs=inputs)
    if group.rank:
        inputs["attended"] = torch.ones_like(inputs["attended"])
    with pytest.raises(ModelError, match="got different samples"):
        hpctrain.forward_backward(model, summed, inputs, targets)


@pytest.mark.parametrize("scale", [1, 2])
def test_a_mean_that_the_model_makes_itself_is_refused(group: Group, scale: int) -> None:
    """Of its outputs by name, not of tensors alone."""

    class WithLoss(Decoder):
        def forward(self, tokens: torch.Tensor, attended: torch.Tensor) -> Output:
            output = super().forward(tokens, attended)
            output["loss"] = output.logits.square().mean()
            return output

    model = WithLoss().double()
    model, _ = hpctrain.distribute(model, torch.optim.SGD(model.parameters()), group=group)
    with pytest.raises(ModelError, match="not to a loss computed by the model"):
        hpctrain.forward_backward(model, lambda output, _: scale * output.loss, *samples(0))
