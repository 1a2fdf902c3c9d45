"""Other entries of a validation data set count only if its first sample confirms them."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch

from hpctrain.checks.samples.torch_validation_check import ValidationCheck
from hpctrain.run.loading.local_reader import LocalReader, SampleRequest


class Samples(torch.utils.data.Dataset):
    def __init__(self, elements, make):
        self.elements, self.make = [*elements], make

    def __len__(self):
        return 4

    def __getitem__(self, index):
        return self.make(self.elements)


def has_changed(make, *, is_evaluated=True):
    def start(elements, state):
        dataset = Samples(elements, make)
        reader = LocalReader(dataset, list, seed=0, rank=0)
        return ValidationCheck(SimpleNamespace(), dataset, reader, state, may_change=False), reader

    first, reader = start("HCO", {})
    if is_evaluated:
        reader.read_here(SampleRequest([np.arange(2)], 0))
    second, _ = start("OCH", first.state())
    assert second.difference == "other entries in dataset.elements"
    return second.has_changed


@pytest.mark.parametrize(
    ("make", "expected"),
    [
        pytest.param(lambda elements: SimpleNamespace(nodes=torch.ones(2)), False, id="an object"),
        pytest.param(lambda elements: (torch.randn(2), len(elements)), False, id="noise"),
        pytest.param(lambda elements: (torch.randn(2), elements.index("H")), True, id="noise and another label"),
    ],
)
def test_a_difference_needs_the_first_sample(make, expected):
    assert has_changed(make) == expected


def test_a_checkpoint_before_the_first_evaluation_goes_by_what_the_data_set_holds():
    assert has_changed(len, is_evaluated=False)
    assert not has_changed(lambda elements: SimpleNamespace(nodes=torch.ones(2)), is_evaluated=False)
