from __future__ import annotations

import numpy as np
import pytest
import torch

from hpctrain.assembly.torch_passes import TorchChunks
from hpctrain.data.batch import Batch
from hpctrain.errors import ModelError
from hpctrain.nn.torch_loss import LOSSES


class Detached(torch.nn.Linear):
    def forward(self, input: torch.Tensor) -> torch.Tensor:
        return super().forward(input.detach())


@pytest.mark.parametrize("layer", [torch.nn.Linear(3, 2), Detached(3, 2)], ids=["gradient", "none"])
def test_a_chunk_has_a_gradient_for_the_one_before(layer: torch.nn.Linear) -> None:
    chunks = TorchChunks(layer, {1: layer}, LOSSES["mse"])
    its = chunks.forward(Batch(np.zeros(4), np.zeros(4), np.arange(4), 4, 0, 0), 1, torch.ones(4, 3))
    if isinstance(layer, Detached):  # zeros would look like a gradient, and weights decay
        with pytest.raises(ModelError, match="would not be trained: look for detach"):
            chunks.backward(its, torch.ones(4, 2))
    else:
        torch.testing.assert_close(chunks.backward(its, torch.ones(4, 2)), layer.weight.sum(0).expand(4, 3))


def test_a_loss_without_a_gradient_is_refused() -> None:
    layer = torch.nn.Linear(3, 2).double()
    chunks = TorchChunks(layer, {0: layer}, LOSSES["mse"])
    its = chunks.forward(Batch(torch.ones(4, 3).double(), np.zeros(4), np.arange(4), 4, 0, 0))
    its.result = (its.result > 0).sum()
    with pytest.raises(ModelError, match=r"loss does not depend on the weights .* not from the result of a comparison"):
        chunks.backward(its, 1.0)


def test_a_pass_without_samples_that_raises_leaves_statistics_as_they_were() -> None:
    norm = torch.nn.BatchNorm1d(3)
    before = {name: its.clone() for name, its in norm.state_dict().items()}
    unobserved = TorchChunks(norm, {0: norm}, LOSSES["mse"]).unobserved()
    with pytest.raises(ValueError, match="expected 2D or 3D input"), unobserved:
        norm(norm(torch.ones(4, 3))[0])
    torch.testing.assert_close(norm.state_dict(), before)
