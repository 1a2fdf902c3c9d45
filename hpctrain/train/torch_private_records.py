"""Refuses files in which one record decides how the others are read: the classes, the categories or the split.

Two files that differ in one record, and are both accepted, give the same model and the same other samples.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from operator import add
from typing import Any

import numpy as np
from torch.utils.data import Subset

from hpctrain.data.dataset import Dataset
from hpctrain.data.open import OpenedData
from hpctrain.data.order import Indices
from hpctrain.errors import DataError
from hpctrain.layout.rank_group import RankGroup
from hpctrain.train.task import class_names_of
from hpctrain.train.task_kind import kind_of
from hpctrain.train.tasks.torch_task_data import TaskData
from hpctrain.train.tasks.torch_task_stream import TaskStream

_READ_AT_ONCE = 256  # samples
_FRACTION = "a target that is no whole number"
_GUESSED_TARGETS = (
    "with privacy, one record must not decide whether the targets are classes or values: set training.loss to "
    "cross_entropy or mse"
)


def is_held_out(data: Any) -> bool:
    """Whether the test samples of a built-in or a pretrained model are records of the training files."""
    if isinstance(data, OpenedData):
        return data.test is not None and not data.has_test_source
    return isinstance(data.train.reader.dataset, Subset)


def is_split_off(data: TaskData) -> bool:
    """Whether a user's task validates on a part of the data set from which it trains, as after `random_split`."""
    match [
        samples.reader.dataset for samples in (data.train, data.test) if samples and not isinstance(samples, TaskStream)
    ]:
        case [Subset() as train, Subset() as test]:
            return train.dataset is test.dataset
        case _:
            return False


def check_records(data: Any, source: str, predicts: str, ranks: RankGroup) -> None:
    """`data`: of a built-in or a pretrained model. `predicts`: see `Job`. All ranks; raises DataError on all."""
    if source == "images" and is_held_out(data):
        raise DataError(
            "data.test_fraction cannot be combined with privacy for folders of images, because the class of one image "
            "shifts the split of the others: set data.test_fraction=0, or give public images as data.test_path"
        )
    if isinstance(data, OpenedData):
        counts = _count_in_arrays(data, source, predicts, ranks)
    else:
        counts = _count_in_task(data, predicts, ranks)
    if rare := sorted(name for name, count in counts.items() if count == 1):
        raise DataError(
            f"only one record has {rare[0]}, which the model would reveal in spite of privacy: remove or merge the "
            f"classes and categories that occur once, of which there are {len(rare):,}"
        )


def _count_in_task(data: TaskData, predicts: str, ranks: RankGroup) -> Counter[str]:
    records = data.train.reader.dataset
    if isinstance(records, Subset):
        records = records.dataset
    if num_dropped := getattr(records, "num_dropped", 0):
        raise DataError(
            f"{num_dropped:,} records have no token to predict, and with privacy the number of samples must not depend "
            "on their content: remove them, or raise data.max_tokens"
        )
    kind = kind_of(data.task)
    if kind.is_multi_label:
        raise DataError(
            "multi-label data cannot be combined with privacy, because one record can decide whether the lists of the "
            "others are names or flags: write a hpctrain.Task with fixed labels"
        )
    if kind.predicts_values:
        if predicts == "auto":
            raise DataError(_GUESSED_TARGETS)
        return Counter()
    classes = [f'the class "{name}"' for name in class_names_of(data.task) or ()]

    def read(ids: Indices) -> Iterable[str]:
        return (classes[number] for row in ids.tolist() for number in kind.classes_of(records[row]))

    return _count(classes, read, len(records), None, ranks)


def _count_in_arrays(data: OpenedData, source: str, predicts: str, ranks: RankGroup) -> Counter[str]:
    classes = [f'the class "{name}"' for name in data.train.class_names]
    features = data.preparation["features"].tolist()
    categories = {column: f'the category "{name}"' for column, name in enumerate(features) if "=" in name}
    # Other files state the type of their targets.
    is_guessed = source == "csv" and predicts == "auto" and not classes
    wanted = [*classes, *categories.values(), *[_FRACTION] * is_guessed]

    def read(samples: Dataset, ids: Indices) -> Iterable[str]:
        inputs, targets = samples.read(ids)
        if classes:
            yield from (classes[number] for row in targets for number in np.unique(row))
        if is_guessed:
            yield from [_FRACTION] * int(np.count_nonzero(targets % 1))
        for column, name in categories.items():
            yield from [name] * int(np.count_nonzero(inputs.reshape(len(ids), -1)[:, column]))

    counts = Counter[str]()
    for samples in filter(None, (data.train, data.test)):
        missing = [name for name in wanted if counts[name] < 2]
        more = _count(missing, partial(read, samples), len(samples), samples.held, ranks)
        counts += more
        if samples is data.test and data.has_test_source:  # what occurs there is public
            counts += more
    if is_guessed and counts[_FRACTION] < 2:
        raise DataError(_GUESSED_TARGETS)
    return counts


def _count(
    wanted: list[str], read: Callable[[Indices], Iterable[str]], length: int, held: Indices | None, ranks: RankGroup
) -> Counter[str]:
    """How often `read` finds each name in the samples. A rank stops when it has seen all wanted ones twice."""

    def count_here() -> Counter[str]:
        ids = range(ranks.rank, length, ranks.size) if held is None else held
        num_reads = -(-len(ids) // _READ_AT_ONCE)
        counts = Counter[str]()
        for first in range(num_reads):
            if all(counts[name] > 1 for name in wanted):
                break
            counts.update(read(np.asarray(ids[first::num_reads])))  # spread, because files may be sorted by class
        return counts

    return ranks.merged(count_here, add)
