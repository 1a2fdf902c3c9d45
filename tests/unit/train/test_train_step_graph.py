from contextlib import suppress
from types import SimpleNamespace

import pytest
import torch

from hpctrain.train.tasks.torch_step_graph import StepGraph


def test_a_step_that_begins_again_counts_and_draws_once():
    task, graph, ends = SimpleNamespace(num_calls=0), StepGraph(), []

    def step(x):
        task.num_calls += 1
        noise = torch.rand(())
        with suppress(Exception):
            noise = noise + torch.autograd.grad(x.sin(), x)[0]
        ends.append(task.num_calls)
        return noise

    torch.manual_seed(0)
    with graph.evaluating():
        result = graph.step(task, step, torch.zeros((), requires_grad=True))
    torch.manual_seed(0)
    assert (result, ends, graph.is_needed) == (torch.rand(()) + 1, [1], True)


def test_a_step_begins_again_with_its_batch_as_it_was():
    def step(batch):
        source = batch.x.mul_(2).numpy().item()
        return source + torch.autograd.grad(batch.x.requires_grad_().square(), batch.x)[0]

    graph = StepGraph()
    with graph.evaluating():
        assert graph.step(SimpleNamespace(), step, SimpleNamespace(x=torch.ones(()))) == 2 + 4


@pytest.mark.parametrize(("kept_bytes", "num_calls"), [(0, 2), (60, 2), (100, 1)])
def test_a_call_goes_on_if_it_has_kept_what_its_derivative_needs(kept_bytes, num_calls):
    x, calls, graph = torch.linspace(0, 1, 10, requires_grad=True), [], StepGraph()

    def compute():
        calls.append(None)
        return torch.autograd.grad(x.sin().exp().sum(), x)[0]  # saves 2 x 40 bytes

    torch.testing.assert_close(graph.call(compute, kept_bytes=kept_bytes), x.cos() * x.sin().exp())
    assert (len(calls), graph.is_needed) == (num_calls, True)


def test_activations_that_were_kept_in_vain_do_not_count_as_needed():
    graph = StepGraph()
    graph.call(torch.ones(3, requires_grad=True).exp, kept_bytes=100)
    assert not graph.is_needed


@pytest.mark.parametrize("is_sparse", [False, True])
def test_weights_count_once_and_sparse_ones_not_by_their_shape(is_sparse):
    weights = torch.eye(100).to_sparse() if is_sparse else torch.eye(100)  # 40,000 bytes if dense
    x, calls = torch.ones(100, 1, requires_grad=True), []

    def compute():
        calls.append(None)
        return torch.autograd.grad((weights @ (weights @ x)).sum(), x)[0]

    assert StepGraph().call(compute, kept_bytes=10_000 if is_sparse else 50_000).equal(x)
    assert len(calls) == 1
