"""A torch that lacks what the adapter needs is refused by name, before the model is changed."""

import pytest
import torch

import hpctrain
from hpctrain.errors import EnvironmentProblem


def test_an_old_torch_is_named(monkeypatch):
    monkeypatch.delattr(torch._C, "_storage_Use_Count")
    model = torch.nn.Linear(2, 2)
    address = model.weight.data_ptr()
    with pytest.raises(EnvironmentProblem, match=r"torch \d\S+ is too old: .* 2\.8 or newer"):
        hpctrain.distribute(model, torch.optim.SGD(model.parameters(), lr=0.1))
    assert model.weight.data_ptr() == address
