"""`nn.BatchNorm` equals torch's layers."""

import numpy as np
import pytest
import torch

from hpctrain import ModelError, nn


@pytest.mark.parametrize("shape", [(5, 3), (2, 3, 4), (1, 3, 2, 2), (3, 3, 1, 2, 2), (0, 3)])
@pytest.mark.parametrize(("dtype", "offset", "tolerance"), [("float64", 1e4, 1e-9), ("float32", 3.0, 2e-4)])
def test_passes_and_running_statistics_are_those_of_torch(shape, dtype, offset, tolerance):
    generator = np.random.default_rng(0)
    layer = nn.BatchNorm(np, 3, dtype, momentum=0.3, eps=1e-3)
    kind = {4: torch.nn.BatchNorm2d, 5: torch.nn.BatchNorm3d}.get(len(shape), torch.nn.BatchNorm1d)
    twin = kind(3, 1e-3, 0.3, dtype=getattr(torch, dtype))
    for name, parameter in layer.named_parameters():
        parameter.value[...] = generator.normal(size=3)
        getattr(twin, name).data.copy_(torch.from_numpy(parameter.value))

    for is_training in (True, True, False):
        layer.training = twin.training = is_training
        x, gradient = (generator.normal(size=(2, *shape))).astype(dtype)
        x += offset
        inputs = torch.tensor(x, requires_grad=True)
        outputs = twin(inputs)
        outputs.backward(torch.tensor(gradient))
        pairs = [(layer.forward(x), outputs), (layer.backward(gradient), inputs.grad)]
        pairs += [(parameter.gradient, getattr(twin, name).grad) for name, parameter in layer.named_parameters()]
        pairs += [(layer.running_mean, twin.running_mean), (layer.running_var, twin.running_var)]
        for found, expected in pairs:
            assert found.dtype == dtype
            np.testing.assert_allclose(found, expected.detach(), rtol=tolerance, atol=tolerance)


@pytest.mark.parametrize(("shape", "message"), [((1, 3), "one value for each feature"), ((4, 2), r"needs \(n, 3, ")])
def test_what_torch_refuses_is_refused(shape, message):
    with pytest.raises(ModelError, match=message):
        nn.BatchNorm(np, 3).forward(np.ones(shape, "float32"))


def test_the_check_of_gradients_leaves_the_statistics_alone():
    layer = nn.BatchNorm(np, 3)
    nn.initialize(layer, 0)
    nn.check_gradients(layer, np.random.default_rng(0).normal(size=(6, 3)).astype("float32"))
    assert [array.tolist() for _, array in layer.named_buffers()] == [[0, 0, 0], [1, 1, 1], 0]
