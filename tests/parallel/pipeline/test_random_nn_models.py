"""Random models of `hpctrain.nn` have the losses, gradients and buffers of their twins in torch, on each mesh."""

import numpy as np
import pytest
import torch
from support.random_nn_models import WIDTH, random_twins

import hpctrain
from hpctrain import optim

RANDOM = np.random.default_rng(0)
X, Y = RANDOM.normal(size=(2, 24, WIDTH))
BATCHES = [slice(0, 11), slice(11, 14), slice(14, 24)]  # a replica may get one sample of the second, or none
RATE = 0.05


def squares(outputs, targets):
    return ((outputs - targets) ** 2).sum(1), 2 * (outputs - targets)


def compare(group, seed, settings, *, has_batch_norm):
    """A step of plain gradient descent shows the gradient, also where no rank holds all of it."""
    model, twin, tensors = random_twins(seed, has_batch_norm=has_batch_norm)
    of_twin = torch.optim.SGD([tensor for tensor in tensors.values() if tensor.requires_grad], RATE)
    model, optimizer = hpctrain.distribute(model, optim.Sgd(model.named_parameters(), RATE), group=group, **settings)
    number, count = hpctrain.replica(model)
    for batch in BATCHES:
        of_twin.zero_grad()
        expected = (twin(torch.tensor(X[batch])) - torch.tensor(Y[batch])).square().sum(1).mean()
        expected.backward()
        of_twin.step()
        optimizer.zero_grad()
        loss = hpctrain.forward_backward(model, squares, X[batch][number::count], Y[batch][number::count])
        optimizer.step()
        assert loss == pytest.approx(expected.item(), rel=1e-8), seed
        found = hpctrain.state_dict(model)["model"]
        assert found.keys() == tensors.keys()
        for name, tensor in tensors.items():
            np.testing.assert_allclose(found[name], tensor.detach(), rtol=1e-7, atol=1e-9, err_msg=f"{seed}: {name}")
    hpctrain.close(model)


@pytest.mark.parametrize(
    "settings",
    [{}, {"gradient_sync": "replicated"}, {"shard": "optimizer"}, {"shard": "gradients", "read_gradients": False}],
    ids=str,
)
def test_replicas_and_shards(group, settings):
    for seed in range(6):
        compare(group, seed, {"bucket_bytes": 64, **settings}, has_batch_norm=True)


def test_several_passes(group):
    for seed in range(6, 10):
        compare(group, seed, {"accumulate_batches": 3}, has_batch_norm=False)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("settings", [{}, {"schedule": "zero_bubble"}, {"shard": "optimizer"}], ids=str)
def test_stages(group, settings):
    stages = 2 if group.size % 2 == 0 else group.size
    for seed in range(10, 18):
        compare(group, seed, {"pipeline": stages, "cut": [4, 8, 12][: stages - 1], **settings}, has_batch_norm=False)
