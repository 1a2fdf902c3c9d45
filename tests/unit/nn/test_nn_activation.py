from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest
import torch

from hpctrain.nn.activation import GELU as NnGELU
from hpctrain.nn.activation import ReLU, Sigmoid, Tanh
from hpctrain.nn.torch_transformer import GELU


def torch_gelu() -> torch.nn.Module:
    return torch.nn.GELU(approximate="tanh")


@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float32, 2e-6), (torch.float64, 1e-14), (torch.bfloat16, 0)])
def test_the_faster_gelu_is_that_of_torch(dtype: torch.dtype, tolerance: float) -> None:
    """Also for numbers whose cubes overflow, infinite ones, and none."""
    numbers = torch.cat([torch.linspace(-12, 12, 1001), torch.tensor([0.0, -0.0, 1e20, -1e20, torch.inf, torch.nan])])
    found = []
    for layer in (GELU(), torch_gelu()):
        x = numbers.to(dtype).requires_grad_()
        output = layer(x)
        (gradient,) = torch.autograd.grad(output.sum(), x)
        found.append((output.detach(), gradient))
    for own, expected in zip(*found, strict=True):
        torch.testing.assert_close(own, expected, rtol=tolerance, atol=tolerance, equal_nan=True)
    assert torch.equal(GELU()(numbers.to(dtype))[:1001], found[0][0][:1001])  # where no gradient is wanted


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [(ReLU, torch.nn.ReLU), (Tanh, torch.nn.Tanh), (Sigmoid, torch.nn.Sigmoid), (NnGELU, torch_gelu)],
)
@pytest.mark.parametrize("shape", [(0, 3), (4, 5), (2, 3, 5, 4)])
class TestActivations:
    def test_it_equals_torch(
        self,
        equals_torch: Callable[..., None],
        random: np.random.Generator,
        ours: type[ReLU],
        theirs: Callable[[], torch.nn.Module],
        shape: tuple[int, ...],
    ) -> None:
        equals_torch(ours(np), theirs(), 3 * random.standard_normal(shape))

    def test_it_equals_finite_differences(
        self,
        equals_finite_differences: Callable[..., None],
        random: np.random.Generator,
        ours: type[ReLU],
        theirs: Callable[[], torch.nn.Module],
        shape: tuple[int, ...],
    ) -> None:
        equals_finite_differences(ours(np), random.standard_normal(shape))


@pytest.mark.parametrize("ours", [ReLU, Tanh, Sigmoid, NnGELU])
@pytest.mark.filterwarnings("error")
def test_large_numbers_do_not_overflow(ours: type[ReLU]) -> None:
    layer = ours(np)
    output = layer.forward(np.array([[-1e4, 0, 1e4]], dtype="float32"))
    gradient = layer.backward(np.ones_like(output))
    assert output.dtype == "float32"
    assert np.isfinite(output).all()
    assert np.isfinite(gradient).all()


def test_the_slope_of_relu_at_0_is_0(equals_torch: Callable[..., None]) -> None:
    equals_torch(ReLU(np), torch.nn.ReLU(), np.array([[-1.0, -0.0, 0.0, 1.0]]))


def test_relu_hands_nan_on() -> None:
    assert np.isnan(ReLU(np).forward(np.array([np.nan]))).all()
