"""With mixed precision a loop keeps its float32 inputs, targets and loss."""

from __future__ import annotations

from copy import deepcopy

import pytest
import torch
from torch import nn
from torch.nn.functional import mse_loss

import hpctrain
from hpctrain import Group, predict


class Forecast(nn.Module):
    """Computes in float32 before its first layer: 16 bits would not tell the times apart."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.first, self.second = nn.utils.parametrizations.weight_norm(nn.Linear(4, 8, bias=False)), nn.Linear(8, 2)

    def forward(self, x: torch.Tensor, *, time: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"mean": self.second(self.first(x) + (time - 1000))}


def test_outputs_have_the_dtype_of_the_inputs(group: Group) -> None:
    serial, model = Forecast(), Forecast()
    hpctrain.distribute(model, torch.optim.SGD(model.parameters()), group=group, precision="bf16_mixed")
    x, time = torch.randn(3, 4), 1000 + torch.rand(3, 1)
    expected = serial(x, time=time)
    torch.testing.assert_close(model(x, time=time), expected, rtol=0.02, atol=0.02)
    assert model(x.bfloat16(), time=time.bfloat16())["mean"].dtype == model.first(x).dtype == torch.bfloat16
    torch.testing.assert_close(
        deepcopy(model.second).float()(x.repeat(1, 2)), serial.second(x.repeat(1, 2)), rtol=0.02, atol=0.02
    )
    hpctrain.close(model)
    torch.testing.assert_close(model(x, time=time), expected)
    assert not any(layer._forward_pre_hooks or layer._forward_hooks for layer in model.modules())


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
@pytest.mark.parametrize("is_training", [False, True])
def test_an_encoder_takes_float32_with_padding(group: Group, is_training: bool) -> None:
    """In evaluation torch removes the padding, and its attention then accepts only self-attention."""
    torch.manual_seed(0)
    model = nn.TransformerEncoder(nn.TransformerEncoderLayer(8, 2, 16, dropout=0.0, batch_first=True), 2)
    x, is_padding = torch.randn(3, 5, 8), torch.arange(5) >= torch.tensor([[5], [3], [2]])
    with torch.no_grad():
        expected = model.train(is_training)(x, src_key_padding_mask=is_padding)
    hpctrain.distribute(model, torch.optim.SGD(model.parameters()), group=group, precision="bf16_mixed")
    with torch.no_grad():
        torch.testing.assert_close(model(x, src_key_padding_mask=is_padding), expected, rtol=0.03, atol=0.03)


@pytest.mark.parametrize("stages", [False, pytest.param(True, marks=pytest.mark.mpi(min_size=2))])
def test_the_loss_gets_float32(group: Group, stages: bool) -> None:
    torch.manual_seed(0)
    model, x = nn.Sequential(*(nn.Linear(4, 4) for _ in range(4))), torch.randn(8, 4)
    expected = model(x)
    options = {"precision": "bf16_mixed", "pipeline": group.size if stages else 1}
    hpctrain.distribute(model, torch.optim.SGD(model.parameters()), group=group, **options)

    def loss_fn(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        assert outputs.dtype == torch.float32
        return mse_loss(outputs, targets, reduction="none").mean(1)

    assert hpctrain.forward_backward(model, loss_fn, x, x) == pytest.approx(mse_loss(expected, x).item(), rel=0.01)
    torch.testing.assert_close(predict(model, x), expected, rtol=0.02, atol=0.02)
    with hpctrain.consensus(model):
        torch.testing.assert_close(model(x), expected, rtol=0.02, atol=0.02)
