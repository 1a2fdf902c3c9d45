"""Clipped sums equal those of samples that are computed one by one, and noise is normal."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from hpctrain.nn.torch_matmul import Linear
from hpctrain.privacy import torch_clipping
from hpctrain.privacy.keystream import Keystream, derive_key
from hpctrain.privacy.torch_layer_calls import layer_calls, output_gradients, watch_layers
from hpctrain.privacy.torch_noise import add_noise


def tied():
    table, head = nn.Embedding(4, 6, padding_idx=0), nn.Linear(6, 4)
    head.weight = table.weight
    return table, nn.LayerNorm(6, bias=False), nn.RMSNorm(6), head


MODELS = {
    "ghost": (lambda: (Linear(300, 300), nn.ReLU(True), nn.LayerNorm(300), nn.Linear(300, 9, False)), (300,)),
    "sequences": (lambda: (nn.Linear(30, 30), nn.ReLU(True), nn.Linear(30, 2), nn.PReLU()), (3, 30)),
    "twice": (lambda: (nn.Linear(8, 8), nn.Tanh()) * 2, (8,)),
    "images": (
        lambda: (nn.Conv2d(2, 4, 3, 2, 1), nn.GroupNorm(2, 4), nn.Conv2d(4, 2, 3, 1, 1, padding_mode="circular")),
        (2, 7, 6),
    ),
    "tied": (tied, None),
}


@pytest.mark.parametrize("name", MODELS)
def test_one_sample_moves_the_sum_by_at_most_the_clipping_norm(name, monkeypatch):
    monkeypatch.setitem(torch_clipping._MOST_NUMBERS, "cpu", 500)
    torch.manual_seed(0)
    layers, shape = MODELS[name]
    model = nn.Sequential(*layers()).double()
    inputs = torch.randn(7, *shape, dtype=torch.float64) if shape else torch.randint(4, (7, 5))
    names = {weight: name for name, weight in model.named_parameters()}
    rows = [torch.autograd.grad(model(x[None]).square().sum(), [*names]) for x in inputs]
    rows = torch.stack([nn.utils.parameters_to_vector(row) for row in rows])
    clip_norm = float(rows.norm(dim=1).median())
    watch_layers(model)

    def clipped(batch):
        result, loss = torch_clipping.ClippedSum(names, clip_norm), model(batch).square().sum()
        result.add_batch(output_gradients(loss, layer_calls(loss, names, len(batch))))
        return result.flat

    torch.testing.assert_close(clipped(inputs), (clip_norm / rows.norm(dim=1)).clamp(max=1) @ rows)
    outlier = inputs[rows.norm(dim=1).argmax()][None] * (1000 if shape else 1)
    assert 0 < torch.dist(clipped(torch.cat([outlier, inputs])), clipped(inputs)) <= clip_norm * (1 + 1e-12)


def test_noise_is_normal_and_can_begin_anywhere():
    whole, part, key = torch.zeros(200_000), torch.zeros(50_000), derive_key(b"test")
    add_noise(whole, key, 3.0)
    add_noise(part, key, 3.0, 777)
    assert torch.equal(part, whole[777:50_777])
    assert whole.var() == pytest.approx(9, rel=0.012)
    assert (torch.special.ndtr(whole.sort().values / 3) - torch.linspace(0, 1, 200_000)).abs().max() < 0.0045


def test_noise_is_the_box_muller_transform_of_the_keystream():
    noise, key = torch.zeros(2**14, dtype=torch.float64), derive_key(b"test")
    add_noise(noise, key, 1.0)
    first, second = torch.from_numpy((Keystream(key).words(2**14).view("<u8") >> 11) * 2.0**-53).view(2, -1)
    radius, angle = (-2 * (first + 2.0**-53).log()).sqrt(), 2 * torch.pi * second
    torch.testing.assert_close(noise, torch.cat([-radius * angle.cos(), radius * angle.sin()]), rtol=0, atol=1e-12)
