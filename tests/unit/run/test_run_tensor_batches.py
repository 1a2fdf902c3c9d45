"""A plain TensorDataset is read by indexing, and gives the batches that its single samples give."""

import numpy as np
import pytest
import torch
from torch.utils.data import Subset, TensorDataset, default_collate

from hpctrain.errors import DataError
from hpctrain.run.loading.local_reader import SampleRequest
from hpctrain.run.loading.torch_reader import SampleReader

IDS = np.array([3, 0, 3, 1])


def tensors(kind: str) -> tuple[torch.Tensor, ...]:
    images = torch.arange(8 * 2 * 3 * 3.0).reshape(8, 2, 3, 3)
    kinds = {
        "plain": images,
        "channels_last": images.contiguous(memory_format=torch.channels_last),
        "with_gradients": images.clone().requires_grad_(),
    }
    return kinds[kind], torch.arange(8), torch.arange(8) > 3


@pytest.mark.parametrize("indices", [None, [7, 2, -1, 4], torch.tensor([7, 2, 5, 4]), range(2, 8)], ids=str)
@pytest.mark.parametrize("kind", ["plain", "channels_last", "with_gradients"])
def test_the_batch_is_that_of_single_samples(kind, indices):
    dataset = TensorDataset(*tensors(kind))
    if indices is not None:
        dataset = Subset(Subset(dataset, indices), [1, 0, 3, 2])
    (batch,) = SampleReader(dataset, None, seed=0, rank=0).read_here(SampleRequest([IDS], 0))
    expected = default_collate([dataset[index] for index in IDS.tolist()])
    assert type(batch) is type(expected)
    for tensor, wanted in zip(batch, expected, strict=True):
        assert torch.equal(tensor, wanted)
        assert (tensor.dtype, tensor.stride()) == (wanted.dtype, wanted.stride())
        assert tensor.requires_grad == wanted.requires_grad


def test_only_a_subclass_is_asked_for_samples(monkeypatch):
    class Noisy(TensorDataset):
        pass

    asked = []
    monkeypatch.setattr(TensorDataset, "__getitem__", lambda self, index: asked.append(type(self)) or (0,))
    for kind in (TensorDataset, Noisy):
        SampleReader(kind(*tensors("plain")), None, seed=0, rank=0).read_here(SampleRequest([IDS], 0))
    assert {*asked} == {Noisy}


def test_a_wrong_index_is_named():
    reader = SampleReader(TensorDataset(*tensors("plain")), None, seed=0, rank=0)
    with pytest.raises(DataError, match="sample 9 of the TensorDataset"):
        reader.read_here(SampleRequest([np.array([0, 1])], 0, {0: 1, 1: 9}))
