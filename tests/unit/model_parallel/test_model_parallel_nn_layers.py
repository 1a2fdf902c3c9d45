"""Layers of `hpctrain.nn` in a loop of one's own, in a world of one."""

from __future__ import annotations

import numpy as np
import pytest

import hpctrain
from hpctrain.comm.solo import Solo
from hpctrain.nn.activation import Tanh
from hpctrain.nn.linear import Linear
from hpctrain.nn.sequential import Sequential
from hpctrain.optim.sgd import Sgd


def test_a_layer_in_two_places_sums_its_gradients_in_transient_buffers() -> None:
    found = []
    for distributed in (False, True):
        twice = Linear(np, 3, 3, "float64")
        model = Sequential([twice, Tanh(np), twice, Tanh(np), Linear(np, 3, 3, "float64")])
        random = np.random.default_rng(0)
        for _, parameter in model.named_parameters():
            parameter.value[...] = random.normal(size=parameter.value.shape)
        optimizer = Sgd(model.named_parameters(), lr=0.1)
        if distributed:
            options = {"shard": "gradients", "read_gradients": False}
            hpctrain.distribute(model, optimizer, group=hpctrain.Group(Solo()), **options)
        for _ in range(2):
            optimizer.zero_grad()
            model.backward(model.forward(random.normal(size=(4, 3))))
            optimizer.step()
        found.append([parameter.value.copy() for _, parameter in model.named_parameters()])
    for own, expected in zip(*found, strict=True):
        np.testing.assert_allclose(own, expected, rtol=1e-12)


def test_a_layer_in_two_places_is_not_shared_out() -> None:
    twice = Linear(np, 3, 3)
    model = Sequential([twice, Tanh(np), twice])
    options = {"group": hpctrain.Group(Solo()), "tensor": 1, "placements": {"0": hpctrain.column(gather=True)}}
    with pytest.raises(hpctrain.ModelError, match='the weights of "0" are also those of "2", which needs all of them'):
        hpctrain.distribute(model, Sgd(model.named_parameters(), lr=0.1), **options)
