"""Which rows of images a tensor has is known wherever functions of torch bring them."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch

from hpctrain.model_parallel.domain.torch_functions import HANDLERS
from hpctrain.model_parallel.domain.torch_rows import Rows, rows_of
from hpctrain.model_parallel.domain.torch_slabs import RowsMode
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.experts import ExpertAxis
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.nn.without_communication import without_communication

SAMPLES, CHANNELS = 3, 4
OWN = range(4), range(4, 9)
"""The first rank has as many rows as there are channels."""


def found(shape: tuple[int, ...], dim: int, function: Callable[[torch.Tensor], torch.Tensor]) -> Rows | None:
    axis, *_ = without_communication(DomainAxis(0, 2), TensorAxis(), ExpertAxis(), lambda exchange: None)
    ranks = RowsMode(axis, HANDLERS)
    x = ranks.mark(torch.ones(shape), Rows(OWN, dim))
    with ranks:
        return rows_of(function(x))


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (lambda x: x * x.new_ones(CHANNELS).view(1, -1, 1, 1), Rows(OWN)),
        (lambda x: x.new_ones(x.shape), None),
        (lambda x: x.new_ones(x.shape) * x, Rows(OWN)),
        (lambda x: x.expand(2, *x.size()), Rows(OWN)),
        (lambda x: torch.stack([x, torch.ones(x.shape)], -1), Rows(OWN, -3)),
        (lambda x: torch.stack([x, x], 2), Rows(OWN)),
        (lambda x: x.flatten(2), Rows((range(8), range(8, 18)), -1)),
        (lambda x: x.flatten(2).transpose(1, 2).unflatten(2, (2, 2)), Rows((range(8), range(8, 18)), -3)),
        (lambda x: x.flatten(2).view(SAMPLES, CHANNELS, 9, 2), Rows(OWN)),
        (lambda x: x.permute(0, 2, 3, 1).reshape(-1, 2, CHANNELS), Rows(OWN, -3, SAMPLES)),
        (lambda x: x.permute(0, 2, 3, 1).reshape(-1, 2, CHANNELS).view(SAMPLES, 9, -1), Rows(OWN, -2)),
        (lambda x: x + torch.ones(9, 2), Rows(OWN)),
        (lambda x: x[:, None, :, 1:], Rows((range(3), range(3, 8)))),
        (lambda x: x[..., ::2, 0], Rows((range(2), range(2, 5)), -1)),
        (lambda x: x[:, 0, -1], None),
        (lambda x: x[:, :, :1], None),
        (lambda x: x[[2, 0]], Rows(OWN)),
        (lambda x: x[:, 0, torch.tensor([8, 0])], None),
        (lambda x: x[x > 0], None),
        (lambda x: x.amax((1, 3)), Rows(OWN, -1)),
        (lambda x: x.max(), None),
        (lambda x: torch.cat([torch.ones(SAMPLES, CHANNELS, 2, 2), x], 2), Rows((range(6), range(6, 11)))),
        (lambda x: x.flatten(1), None),
    ],
)
def test_rows_of_images(function: Callable[[torch.Tensor], torch.Tensor], expected: Rows | None) -> None:
    assert found((SAMPLES, CHANNELS, len(OWN[0]), 2), -2, function) == expected


def test_positions_of_sequences() -> None:
    def product(x: torch.Tensor) -> torch.Tensor:
        """As GPT-2 has it."""
        return torch.addmm(torch.ones(5), x.view(-1, x.size(-1)), torch.ones(6, 5)).view(*x.shape[:-1], 5)

    assert found((SAMPLES, 4, 6), -2, product) == Rows(OWN)
    assert found((SAMPLES, 4), -1, lambda x: x.view(-1, x.shape[1]).view(-1)) == Rows(OWN, -1, SAMPLES)
    assert found((SAMPLES, 4, 6), -2, lambda x: torch.matmul(x, x.transpose(1, 2))) == Rows(OWN)
