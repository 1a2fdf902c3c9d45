"""What a case of this benchmark consists of, and the readers that all cases use."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sized
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torch.utils.data import DataLoader

from hpctrain.data.loader import Loader
from hpctrain.data.open import open_data
from hpctrain.job.settings import Data

BATCH_SIZE = 64
NUM_EPOCHS = 2

Contender = Callable[[Path], Iterator[Sized]]
"""Takes the folder of the data, and returns an iterator over the inputs of each batch of shuffled epochs.

Only the iteration is timed. All work of a generator function belongs to it, also the opening of the data.
"""


@dataclass(frozen=True)
class Case:
    """Some data, and who reads them.

    Attributes:
        write: writes so many samples into a folder.
        num_samples: as many as the case needs to be realistic.
        sample_bytes: of one decoded sample.
        contenders: the names of ours begin with "hpctrain".
        num_epochs: that each contender reads.
        agreeing: the contenders that must give the same samples, in any order.
    """

    write: Callable[[Path, int], None]
    num_samples: int
    sample_bytes: int
    contenders: Mapping[str, Contender]
    num_epochs: int = NUM_EPOCHS
    agreeing: tuple[str, ...] = ()


def of_job(**settings: Any) -> Iterator[Sized]:
    """As a first start with these settings of the section `data`, which measures mean and deviation."""
    data = Data(test_fraction=0.0, **settings)
    train = open_data(data, dtype="float32", rank=0, size=1, gather=lambda value: [value], for_images=True).train
    loader = Loader(train, batch_size=BATCH_SIZE, rank=0, size=1, seed=0, shuffle=True, prefetch=0, order=data.order)
    for epoch in range(NUM_EPOCHS):
        for batch in loader.epoch(epoch):
            yield batch.inputs


def of_data_loader(dataset: Any, num_epochs: int = NUM_EPOCHS, **options: Any) -> Iterator[Sized]:
    """`dataset` returns pairs of inputs and a target."""
    loader = DataLoader(dataset, BATCH_SIZE, shuffle=True, **options)
    for _ in range(num_epochs):
        for inputs, _ in loader:
            yield inputs
