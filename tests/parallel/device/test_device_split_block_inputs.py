"""With `parallel.split_block_inputs`, ranks free the inputs of recomputed blocks, and get the same gradients."""

from __future__ import annotations

import weakref
from copy import deepcopy

import pytest
import torch
from torch import nn

from hpctrain.parallel.torch_activation_checkpointing import recompute_activations
from hpctrain.parallel.torch_split_block_inputs import SplitBlockInputs

pytestmark = pytest.mark.mpi(min_size=2)

INPUTS = {  # how each is made of a (5, 7) activation on a rank, and whether it is split
    "odd": (lambda x, rank: x, True),
    "bf16": (lambda x, rank: x.bfloat16(), True),
    "transposed": (lambda x, rank: x.T, True),
    "expanded": (lambda x, rank: x.expand(3, 5, 7), True),
    "scalar": (lambda x, rank: x.sum().half(), True),
    "slice": (lambda x, rank: x[1:, ::2], False),
    "empty": (lambda x, rank: x[:0], False),
    "other_values": (lambda x, rank: x * (-1) ** rank, False),
    "other_shapes": (lambda x, rank: x[: rank + 1], False),
}


@pytest.mark.parametrize("name", INPUTS)
def test_only_inputs_that_all_ranks_can_restore_are_freed(group, device, name):
    make, is_split = INPUTS[name]
    split = SplitBlockInputs(group)
    weights = torch.linspace(-1, 2, 35).view(5, 7).to(device).requires_grad_()
    layouts = []

    def forward(x, count, same):
        assert same is x
        layouts.append((x.shape, x.stride(), x.dtype))
        return (x.sin() * same * count).sum()

    def derivatives(call):
        x = make(weights * 3, group.rank)
        loss = sum(call(forward, x, torch.tensor(count).to(device), x) for count in (2, 3))
        kept = weakref.ref(x)
        del x
        is_freed = kept() is None
        (first,) = torch.autograd.grad(loss, weights, create_graph=True)
        return is_freed, [first, *torch.autograd.grad(first.sum(), weights)]

    is_freed, found = derivatives(split)
    assert is_freed == is_split
    assert len({*layouts}) == 1
    torch.testing.assert_close(found, derivatives(deepcopy(split))[1], rtol=0, atol=0)


def test_a_chain_of_plain_layers_has_the_same_gradients(group, device):
    torch.manual_seed(0)
    whole = nn.Sequential(*(layer for _ in range(5) for layer in (nn.Linear(3, 3), nn.Tanh()))).to(device)
    split = deepcopy(whole)
    recompute_activations(split, SplitBlockInputs(group))
    found, expected = (
        torch.autograd.grad(model(torch.ones(2, 3).to(device)).sum(), [*model.parameters()]) for model in (split, whole)
    )
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
