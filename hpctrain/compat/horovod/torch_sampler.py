"""ElasticSampler: divides samples among ranks, and records how many an epoch has used, for any number of ranks.

order of the samples, the same on all ranks    3 0 5 1 4 2 7 6
a batch of one sample on each of three ranks   3 0 5
the rest of the epoch on two ranks                   1   2   6
                                                       4   7   3   again, so that both have as many
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sized
from itertools import chain, cycle, islice

import torch

from hpctrain.compat.horovod.process_sets import rank, size


class ElasticSampler(torch.utils.data.Sampler[int]):
    """A sampler for a DataLoader that gives this rank its share of the samples that this epoch has not used yet.

    Call `hvd.init` first. Give the sampler to the `TorchState`, call `record_batch` after each batch, and call
    `set_epoch` after each epoch. The order of the samples is that of Horovod. All ranks get the same number of samples.
    If the samples cannot be divided evenly, the first samples of the epoch appear twice, also after an interruption.

    Args:
        dataset: the data set, of which only the length is used.
        shuffle: whether to shuffle the samples in each epoch.
        seed: the seed of that order.

    Attributes:
        epoch: the epoch, which determines the order of the samples together with the seed.
        processed_num: the number of samples that all ranks together have used in this epoch.
        remaining_indices: the samples that were unused at the start of the epoch or after a restart, in order.
        num_replicas, rank: the number of ranks, and the number of this rank.
        num_samples, total_size: the number of samples of each rank and of all ranks, including those that appear twice.
        indices: the samples of this rank in the last iteration.
    """

    def __init__(self, dataset: Sized, shuffle: bool = True, seed: int = 0) -> None:
        self.dataset = dataset
        self.shuffle = shuffle
        self.seed = seed
        self.epoch = 0
        self.processed_num = 0
        self.reset()

    def set_epoch(self, epoch: int) -> None:
        """Start an epoch in which no sample has been used yet.

        Args:
            epoch: the number of the epoch.
        """
        self.load_state_dict({"epoch": epoch, "processed_num": 0})

    def record_batch(self, batch_idx: int, batch_size: int) -> None:
        """Record that each rank has trained with one more batch.

        Args:
            batch_idx: is not used.
            batch_size: the number of samples in the batch of one rank.
        """
        self.processed_num += batch_size * self.num_replicas

    def state_dict(self) -> dict[str, int]:
        """The epoch, and the number of samples used in it."""
        return {"epoch": self.epoch, "processed_num": self.processed_num}

    def load_state_dict(self, state_dict: dict[str, int]) -> None:
        """Continue from this state, with the current ranks."""
        self.epoch, self.processed_num = state_dict["epoch"], state_dict["processed_num"]
        self.reset()

    def reset(self) -> None:
        """Divide the samples that this epoch has not used yet among the ranks."""
        self.num_replicas, self.rank = size(), rank()
        self._order = list(range(len(self.dataset)))
        if self.shuffle:
            random.Random(self.seed + self.epoch).shuffle(self._order)
        self.remaining_indices = self._order[self.processed_num :]
        self.num_samples = -(-len(self.remaining_indices) // self.num_replicas)
        self.total_size = self.num_samples * self.num_replicas

    def __iter__(self) -> Iterator[int]:
        samples = chain(self.remaining_indices, cycle(self._order))
        self.indices = list(islice(samples, self.rank, self.total_size, self.num_replicas))
        return iter(self.indices)

    def __len__(self) -> int:
        return self.num_samples
