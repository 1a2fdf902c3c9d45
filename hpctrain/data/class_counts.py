"""Counts the samples of each class, and notes when accuracy would mislead.

The note appears if one class has three times the samples of another. At most 16,777,216 samples are counted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from operator import add

import numpy as np

from hpctrain.base.notes import warning
from hpctrain.data.order import Indices
from hpctrain.data.share import Share
from hpctrain.data.sources.names import shown
from hpctrain.data.targets import Targets
from hpctrain.layout.rank_group import RankGroup

_IMBALANCE = 3  # the ratio of the largest class to the smallest
_FEW_SAMPLES = 20  # smaller classes differ so much by chance


@dataclass(frozen=True)
class ClassCounts:
    """The names of the classes, and their numbers of training and test samples among `measured_rows`."""

    names: Sequence[str]
    train: np.ndarray
    test: np.ndarray

    def notes(self, split: str) -> list[str]:
        """The notes for the user. `split` is the setting data.split."""
        notes = []
        majority = int(self.train.argmax())
        largest = self.train[majority]
        if largest >= max(_FEW_SAMPLES, _IMBALANCE * self.train[self.train > 0].min()):
            notes.append(
                f'the classes are imbalanced: "{self.names[majority]}" has {largest / self.train.sum():.1%} '
                "of the training samples, so always predicting it gives that accuracy; judge the model by "
                'training.metrics = ["f1", "auroc"]'
            )
        for side, counts in (("training", self.train), ("test", self.test)):
            if split != "random" and not counts.all():
                absent = [f'"{self.names[number]}"' for number in np.flatnonzero(counts == 0).tolist()]
                notes.append(
                    warning("class-missing-in-split", f"data.split={split} leaves no {side} sample of {shown(absent)}")
                )
        return notes

    def notes_on_unlearned(self, split: str) -> list[str]:
        """A note on the classes without a training sample, unless `notes` blames the split for them."""
        absent = [f'"{self.names[number]}"' for number in np.flatnonzero(self.train == 0).tolist()]
        if split != "random" or not absent:
            return []
        return [
            warning("class-lost", f"only test samples have the class {shown(absent)}, so the model cannot learn it")
        ]


def count_classes(
    classes_at: Callable[[Indices], Indices], local_chunks: Iterable[Indices], num_classes: int, ranks: RankGroup
) -> np.ndarray:
    """The number of samples of each class in the chunks of rows of all ranks. All ranks."""
    counts = (np.bincount(classes_at(rows), minlength=num_classes) for rows in local_chunks)
    return ranks.merged(lambda: sum(counts, np.zeros(num_classes, np.int64)), add)


def has_one_class_each(share: Share, targets: Targets) -> bool:
    """Whether the target of a sample is one class, and neither a value nor a row of tokens."""
    return targets.classes is not None and share.read_targets(np.empty(0, np.int64)).ndim == 1
