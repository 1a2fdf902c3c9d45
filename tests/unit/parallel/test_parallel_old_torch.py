"""An unsupported torch is named, and the hooks that torch 2.8 and 2.9 delete never cause a wrong result."""

import pytest
import torch
from torch.utils.checkpoint import checkpoint

import hpctrain
from hpctrain.comm.solo import Solo
from hpctrain.errors import EnvironmentProblem, ModelError
from hpctrain.nn import torch_matmul
from hpctrain.torch_support import torch_grad_dtype, torch_lost_hooks


def distribute(model, **options):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    return hpctrain.distribute(model, optimizer, group=hpctrain.Group(Solo()), **options)


def test_an_old_torch_is_named(monkeypatch):
    monkeypatch.setattr(torch, "__version__", type(torch.__version__)("2.7.1"))
    monkeypatch.setattr("hpctrain.torch_support.internals.has", lambda name: name != "storage_use_count")
    model = torch.nn.Linear(2, 2)
    address = model.weight.data_ptr()
    with pytest.raises(EnvironmentProblem, match=r"torch \d\S+ is too old: .* 2\.8 or newer"):
        distribute(model)
    assert model.weight.data_ptr() == address


@pytest.mark.parametrize(("version", "warns"), [("2.7.1+cu128", True), ("2.8.0a0+git1234", False), ("2.10.0", False)])
def test_a_torch_below_the_floor_gets_a_warning(monkeypatch, recwarn, version, warns):
    monkeypatch.setattr(torch, "__version__", type(torch.__version__)(version))
    distribute(torch.nn.Linear(2, 2))
    assert any("is not supported" in str(warning.message) for warning in recwarn) == warns


def test_our_functions_keep_hooks_and_second_derivatives_in_a_checkpoint(monkeypatch):
    monkeypatch.setattr(torch_lost_hooks, "MAY_LOSE_HOOKS", True)
    monkeypatch.setattr(torch_matmul, "_is_for_numpy", lambda *_: True)
    layer, x = torch_matmul.Linear(2, 2), torch.ones(3, 2, requires_grad=True)
    layer.weight.register_hook(lambda gradient: 10 * gradient)
    (slope,) = torch.autograd.grad(checkpoint(layer, x, use_reentrant=False).sum(), x, create_graph=True)
    slope.sum().backward()
    assert layer.weight.grad.tolist() == [[30, 30], [30, 30]]


def test_a_gradient_may_have_another_dtype_without_grad_dtype(monkeypatch):
    monkeypatch.setattr(torch_grad_dtype, "_HAS_GRAD_DTYPE", False)
    weight, gradient = torch.nn.Parameter(torch.ones(2)), torch.tensor([2, 3], dtype=torch.bfloat16)
    torch_grad_dtype.assign_gradients([(weight, gradient)])
    assert weight.grad is gradient
    assert (gradient.dtype, gradient.tolist()) == (torch.bfloat16, [2, 3])


class Scale(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, weight):
        ctx.save_for_backward(x, weight)
        return x * weight

    @staticmethod
    def backward(ctx, gradient):
        x, weight = ctx.saved_tensors
        return gradient * weight, gradient * x


class Scaled(torch.nn.Module):
    def __init__(self, passes_view):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(2))
        self.passes_view = passes_view

    def forward(self, x):
        weight = self.weight.view_as(self.weight) if self.passes_view else self.weight
        return checkpoint(Scale.apply, x, weight, use_reentrant=False).sum()


@pytest.mark.parametrize("passes_view", [False, True])
@pytest.mark.parametrize("read_gradients", [False, True])
def test_a_users_function_in_a_checkpoint_is_right_or_refused(monkeypatch, read_gradients, passes_view):
    monkeypatch.setattr(torch_lost_hooks, "MAY_LOSE_HOOKS", True)
    x, calls = torch.tensor([1.0, 2.0]), []
    undistributed = Scaled(passes_view)
    undistributed.weight.register_hook(calls.append)
    undistributed(x).backward()

    model, optimizer = distribute(Scaled(passes_view), read_gradients=read_gradients)
    if not calls and not read_gradients:
        with pytest.raises(ModelError, match=r"has deleted the hooks .* pass weight\.view_as"):
            model(x).backward()
        return
    for _ in range(2):
        optimizer.zero_grad()
        model(x).backward()
        optimizer.step()
    assert model.weight.tolist() == [0, -1]
