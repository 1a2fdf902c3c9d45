"""What a model computes with its layers shared out is compared with one process, before training."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch.nn.functional import scaled_dot_product_attention

import hpctrain
from hpctrain import Group, column, replicated, row
from hpctrain.errors import ModelError

HEAD, WIDTH = 2, 24


class MultiQuery(torch.nn.Module):
    """Weights are as small as those that many models begin with: its outputs hardly depend on the key."""

    def __init__(self) -> None:
        super().__init__()
        self.norm = torch.nn.LayerNorm(WIDTH)
        self.query, self.projection = torch.nn.Linear(WIDTH, WIDTH), torch.nn.Linear(WIDTH, WIDTH)
        self.key, self.value = torch.nn.Linear(WIDTH, HEAD), torch.nn.Linear(WIDTH, HEAD)
        for layer in (self.query, self.projection, self.key, self.value):
            torch.nn.init.normal_(layer.weight, std=0.01)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.norm(x)
        query = self.query(x).unflatten(2, (-1, HEAD)).transpose(1, 2)
        key, value = (its(x).unsqueeze(1).expand(-1, query.shape[1], -1, -1) for its in (self.key, self.value))
        return self.projection(scaled_dot_product_attention(query, key, value).transpose(1, 2).flatten(2))


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.many_cases
def test_a_missing_sum_does_not_pass_for_rounding(group: Group, dtype: torch.dtype) -> None:
    torch.manual_seed(0)
    model = MultiQuery().to(dtype)
    before = {name: its.clone() for name, its in model.state_dict().items()}
    options: dict[str, Any] = {
        "group": group,
        "tensor": next(its for its in (2, 3, 5, 7) if group.size % its == 0),
        "example_inputs": (torch.randn(2, 9, WIDTH).to(dtype),),
    }
    placements = {"query": column(), "value": replicated(), "projection": row()}
    optimizer = torch.optim.SGD(model.parameters())
    with pytest.raises(ModelError, match=r'the gradient of "norm.weight" differs .* Place "key" by replicated'):
        hpctrain.distribute(model, optimizer, placements=placements, **options)
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
    hpctrain.distribute(model, optimizer, placements={**placements, "key": replicated()}, **options)
    hpctrain.close(model)
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)


class Gated(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.gate, self.expansion, self.contraction = (torch.nn.Linear(WIDTH, WIDTH) for _ in range(3))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.contraction(self.gate(x).sigmoid() * self.expansion(x))


@pytest.mark.mpi(min_size=2)
def test_a_layer_that_meets_split_ones_is_named(group: Group) -> None:
    model = Gated()
    placements = {"expansion": column(), "contraction": row()}
    options = {"group": group, "tensor": group.size, "example_inputs": (torch.randn(2, WIDTH),)}
    with pytest.raises(ModelError, match=r'of "expansion" with complete .* "gate": use the same placement for "gate"'):
        hpctrain.distribute(model, torch.optim.SGD(model.parameters()), placements=placements, **options)


class Averaging(torch.nn.Module):
    """Subtracts the mean of activations; does not use a parameter that is as long as they are."""

    def __init__(self, *, uses: bool) -> None:
        super().__init__()
        self.expansion, self.contraction = torch.nn.Linear(WIDTH, WIDTH), torch.nn.Linear(WIDTH, WIDTH)
        self.scale, self.uses = torch.nn.Parameter(torch.ones(WIDTH)), uses

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.expansion(x)
        return self.contraction(x * self.scale if self.uses else x - x.mean(-1, keepdim=True))


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("uses", [True, False])
def test_what_meets_split_activations_is_named_only_if_it_is_used(group: Group, uses: bool) -> None:
    model = Averaging(uses=uses)
    placements = {"expansion": column(), "contraction": row()}
    options = {"group": group, "tensor": group.size, "example_inputs": (torch.randn(2, WIDTH),)}
    with pytest.raises(ModelError, match='with "scale"' if uses else r"a mean or softmax .* use column\(gather=True"):
        hpctrain.distribute(model, torch.optim.SGD(model.parameters()), placements=placements, **options)
