"""A lazy tensor names stored tensors only if it has just their elements, in their order."""

import torch

from hpctrain.pretrained.torch_lazy_tensor import LazyTensor, values_of


def test_sources_give_the_values_or_are_empty() -> None:
    stored = {name: torch.randn(2, 2) for name in "abcd"}
    a, b, c, d = lazy = [LazyTensor.of((2, 2), torch.float32, values.clone) for values in stored.values()]
    for name, tensor in zip(stored, lazy, strict=True):
        tensor.sources = ((name, 4),)
    for same in (a[...], a.view(4), torch.cat([b, a]), torch.cat([torch.stack([a, b]), torch.stack([c, d])], -2)):
        elements = torch.cat([stored[name].flatten() for name, _ in same.sources])
        assert torch.equal(elements, values_of(same).flatten())
    joined = torch.cat([a, b], 1), torch.stack([a, b], -1), torch.cat([a, torch.zeros(1, 2)])
    for changed in (a.T.contiguous(), a[:1], a * 2, a.half().float(), *joined):
        assert not changed.sources
