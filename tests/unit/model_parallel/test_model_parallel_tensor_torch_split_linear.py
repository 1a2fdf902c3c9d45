"""What one rank has of a fully connected layer computes as a layer of that size."""

from __future__ import annotations

import pytest
import torch

from hpctrain.layout.parts import Part
from hpctrain.model_parallel.tensor.torch_split_classes import SplitEmbedding
from hpctrain.model_parallel.tensor.torch_split_linear import SplitLinear
from hpctrain.nn.tensor_axis import TensorAxis


@pytest.mark.parametrize("autocast", [False, True])
@pytest.mark.parametrize("parts", [(Part.whole(6), Part.of(8, 2, 1)), (Part.of(6, 2, 1), Part.whole(8))], ids=str)
def test_gradients_are_those_of_torch(parts: tuple[Part, Part], autocast: bool) -> None:
    inputs, outputs = parts
    plain = torch.nn.Linear(inputs.size, outputs.size)
    split = torch.nn.Linear(inputs.size, outputs.size)
    split.load_state_dict(plain.state_dict())
    SplitLinear.take(split, TensorAxis(1, 2), inputs, outputs, gathers=False)
    found = []
    for layer in (plain, split):
        x = torch.randn(3, 5, inputs.size, generator=torch.Generator().manual_seed(0)).requires_grad_()
        with torch.autocast("cpu", torch.bfloat16, enabled=autocast):
            loss = layer(x).square().sum()
        loss.backward()
        found.append([x.grad, *(parameter.grad for parameter in layer.parameters())])
    tolerance = {"rtol": 3e-2, "atol": 3e-1} if autocast else {"rtol": 1e-5, "atol": 1e-5}
    torch.testing.assert_close(found[1], found[0], **tolerance)


def test_the_next_layer_may_change_what_it_is_given() -> None:
    layer = torch.nn.Linear(300, 400, bias=False)
    SplitLinear.take(layer, TensorAxis(1, 2), Part.whole(300), Part.of(800, 2, 1), gathers=False)
    x, weight = torch.randn(3, 5, 300), layer.weight.detach().clone().requires_grad_()
    output = torch.relu_(layer(x))
    output.sum().backward()
    (x @ weight.T * (output > 0)).sum().backward()
    torch.testing.assert_close(layer.weight.grad, weight.grad)


def test_tokens_that_no_rank_has_are_refused() -> None:
    layer = SplitEmbedding(TensorAxis(0, 2), Part.of(7, 2, 0), 3, torch.float32)
    torch.nn.init.ones_(layer.weight)
    assert layer(torch.tensor([[0, 3, 4, 6]])).sum(-1).tolist() == [[3, 3, 0, 0]]
    for token in (-1, 7):
        with pytest.raises(IndexError):
            layer(torch.tensor([[token]]))
