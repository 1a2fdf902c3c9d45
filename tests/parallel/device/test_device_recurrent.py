"""Recurrent layers keep the flat weights that cuDNN needs."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn

import hpctrain


class Tagger(nn.Module):
    def __init__(self, bias):
        super().__init__()
        torch.manual_seed(0)
        self.first = nn.Linear(2, 3)
        self.rnn = nn.RNN(3, 5, num_layers=2, bias=bias)
        self.last = nn.Linear(5, 1)

    def forward(self, x):
        return self.last(self.rnn(self.first(x))[0])


def flatten_as_cudnn(layer):
    """All matrices, then the biases or room for them."""
    weights = sorted(layer.parameters(), key=lambda weight: -weight.dim())
    room = weights[0].new_zeros(0 if layer.bias else 20)
    flat, start = torch.cat([*(weight.detach().flatten() for weight in weights), room]), 0
    for weight in weights:
        weight.data = flat[start : start + weight.numel()].view(weight.shape)
        start += weight.numel()


def layout(layer):
    """What torch checks before it passes the storage of the first weight to cuDNN."""
    storage, itemsize = layer.weight_ih_l0.untyped_storage(), layer.weight_ih_l0.itemsize
    offsets = [(weight.data_ptr() - storage.data_ptr()) // itemsize for weight in layer.parameters()]
    return offsets, storage.nbytes() // itemsize


@pytest.mark.parametrize("bias", [True, False])
@pytest.mark.parametrize(
    "settings", [{}, {"shard": "gradients"}, {"bucket_bytes": 9999, "shard": "optimizer"}], ids=str
)
def test_flat_weights_stay_flat_and_their_state_loads_without(group, device, settings, bias):
    alone, state = Tagger(bias).double(), None
    single_optimizer = torch.optim.Adam(alone.parameters())
    inputs = torch.randn(4, group.size, 2).double()
    for is_flat in (True, False, True):
        model = copy.deepcopy(alone).to(device)
        if is_flat:
            flatten_as_cudnn(model.rnn)
        before, optimizer = layout(model.rnn), torch.optim.Adam(model.parameters())
        hpctrain.distribute(model, optimizer, group=group, **{"bucket_bytes": 100, **settings})
        if state:
            hpctrain.load_state_dict(model, optimizer, state)
        model(inputs[:, group.rank].to(device)).square().mean().backward()
        optimizer.step()
        assert not is_flat or layout(model.rnn) == before
        state = group.comm.gather_objects(hpctrain.state_dict(model, optimizer))[0]
        hpctrain.close(model)
        alone(inputs).square().mean().backward()
        single_optimizer.step()
        single_optimizer.zero_grad()
        torch.testing.assert_close(model.cpu().state_dict(), alone.state_dict())


def test_an_lstm_stays_flat_in_16_bits(group, device):
    model = nn.LSTM(3, 5, bidirectional=True).to(device)
    flatten_as_cudnn(model)
    before = layout(model)
    hpctrain.distribute(model, torch.optim.Adam(model.parameters()), group=group, precision="bf16_mixed")
    assert (layout(model), model.weight_ih_l0.dtype) == (before, torch.bfloat16)
    hpctrain.close(model)
