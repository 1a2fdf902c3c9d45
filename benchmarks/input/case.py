"""What a case of this benchmark consists of, and the readers that all cases use."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sized
from dataclasses import dataclass
from typing import Any

from torch.utils.data import DataLoader

from hpctrain.data.loader import Loader
from hpctrain.data.open import open_data
from hpctrain.job.settings import Data

BATCH_SIZE = 64
NUM_EPOCHS = 2

Contender = Callable[[], Iterator[Sized]]
"""Opens the data, and yields the inputs of each batch of `NUM_EPOCHS` shuffled epochs."""


@dataclass(frozen=True)
class Files:
    """The data of a case, and who reads them. Names of our contenders begin with "hpctrain"."""

    num_samples: int
    num_bytes: int
    contenders: Mapping[str, Contender]


def of_job(**settings: Any) -> Iterator[Sized]:
    """As a first start with these settings of the section `data`, which measures mean and deviation."""
    data = Data(test_fraction=0.0, **settings)
    train = open_data(data, dtype="float32", rank=0, size=1, gather=lambda value: [value], for_images=True).train
    loader = Loader(train, batch_size=BATCH_SIZE, rank=0, size=1, seed=0, shuffle=True, prefetch=0, order=data.order)
    for epoch in range(NUM_EPOCHS):
        for batch in loader.epoch(epoch):
            yield batch.inputs


def of_data_loader(dataset: Any, **options: Any) -> Iterator[Sized]:
    """`dataset` returns pairs of inputs and a target."""
    loader = DataLoader(dataset, BATCH_SIZE, shuffle=True, **options)
    for _ in range(NUM_EPOCHS):
        for inputs, _ in loader:
            yield inputs
