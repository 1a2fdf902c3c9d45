"""A torch that is too old gets a warning, or is refused before the model is changed."""

import pytest
import torch

import hpctrain
from hpctrain.comm.solo import Solo
from hpctrain.errors import EnvironmentProblem


def test_an_old_torch_is_named(monkeypatch):
    monkeypatch.setattr(torch, "__version__", type(torch.__version__)("2.7.1"))
    monkeypatch.setattr("hpctrain.torch_support.internals.has", lambda name: name != "storage_use_count")
    model = torch.nn.Linear(2, 2)
    address = model.weight.data_ptr()
    with pytest.raises(EnvironmentProblem, match=r"torch \d\S+ is too old: .* 2\.10 or newer"):
        hpctrain.distribute(model, torch.optim.SGD(model.parameters(), lr=0.1), group=hpctrain.Group(Solo()))
    assert model.weight.data_ptr() == address


@pytest.mark.parametrize(("version", "warns"), [("2.9.1+cu128", True), ("2.10.0a0+git1234", False), ("2.10.0", False)])
def test_a_torch_that_loses_hooks_gets_a_warning(monkeypatch, recwarn, version, warns):
    monkeypatch.setattr(torch, "__version__", type(torch.__version__)(version))
    model = torch.nn.Linear(2, 2)
    hpctrain.distribute(model, torch.optim.SGD(model.parameters(), lr=0.1), group=hpctrain.Group(Solo()))
    assert any("loses the hooks" in str(warning.message) for warning in recwarn) == warns
