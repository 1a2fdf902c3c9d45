"""`SampleDigest`: what ranks and resumes compare a map-style data set by.

Paths, values that change from read to read, and floats within about 1% do not count as differences. Checkpoints hold
digests, so an array is reduced to a checksum or a few sums.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils.data import ConcatDataset, Subset

from hpctrain.arrays.excerpts import excerpt, spread
from hpctrain.run.loading.torch_checksum import checksum
from hpctrain.run.loading.torch_reader import SampleReader, SampleRequest

NUM_READS = (1, 24)  # a difference counts only if it lasts: a random flip often falls the same way a few times
_NUM_SAMPLES = 6
_NUM_INDICES = 1024
_NUM_VALUES = 32  # of an array or a list in a sample
_TOLERANCE = 1e-2  # processors and libraries round differently, also in 16 bits
_WEIGHTS = np.cos(np.outer(np.arange(1, _NUM_VALUES + 1) ** 2, [1, 2, 3]))  # irregular, and the same everywhere

Fields = dict[str, list[float]]
"""By their places in a sample: a tolerance, and then the numbers to compare."""


class SampleDigest(NamedTuple):
    """The results of `len`, `indices_checksum` and `read_fields`. Without `samples`, only the others count."""

    length: int
    indices: int
    samples: list[Fields]

    def difference(self, reference: SampleDigest) -> str:
        """Say how it differs; "" if it does not."""
        if self.length != reference.length:
            return f"{self.length:,} samples, not {reference.length:,}"
        if self.indices != reference.indices:
            return "a Subset has other indices"
        num_different = sum(map(_differ, self.samples, reference.samples))
        if 0 < len(self.samples) <= 2 * num_different:  # fewer may be rare augmentations
            return "the same indices give other samples"
        return ""


def indices_checksum(dataset: Any) -> int:
    """Return a checksum of up to 1,024 indices of each `Subset` in a data set."""
    if isinstance(dataset, ConcatDataset):
        return checksum([indices_checksum(part) for part in dataset.datasets])
    if isinstance(dataset, Subset) and isinstance(dataset.indices, list | tuple | range | np.ndarray | torch.Tensor):
        indices = [dataset.indices[place] for place in spread(len(dataset.indices), _NUM_INDICES)]
        return checksum(indices, indices_checksum(dataset.dataset))
    wrapped = [value for value in getattr(dataset, "__dict__", {}).values() if isinstance(value, Subset)]
    return checksum([indices_checksum(subset) for subset in wrapped if subset.dataset is not dataset])


def read_fields(dataset: Any, options: Mapping[str, Any], num_reads: int) -> list[Fields]:
    """Read six samples under fixed seeds, and return the fields that were the same each time. Raises DataError."""
    in_worker = {}
    if options.get("num_workers"):  # files that this process opened would be shared by all later workers
        in_worker = {name: options.get(name) for name in ("worker_init_fn", "multiprocessing_context")}
        in_worker["num_workers"] = 1
    reader = SampleReader(dataset, _fields_of_samples, seed=0, rank=0, **in_worker)
    indices = np.array(spread(len(dataset), _NUM_SAMPLES), np.int64)
    ((first, *others),) = reader.read([SampleRequest([indices] * num_reads, 0)])
    random_fields = set()
    for other in others:
        for sample, again in zip(first, other, strict=True):
            random_fields |= {name for name in sample if sample[name] != again.get(name)}
    return [{name: sample[name] for name in sample if name not in random_fields} for sample in first]


def _fields_of_samples(samples: list[Any]) -> list[Fields]:
    return [dict(_fields(sample, "")) for sample in samples]


def _fields(value: Any, path: str) -> Iterator[tuple[str, list[float]]]:
    if isinstance(value, torch.Tensor):
        value = np.array(excerpt(value.detach(), _NUM_VALUES).tolist())
    if isinstance(value, int | float) or hasattr(value, "__array_interface__"):
        some = excerpt(np.asarray(value), _NUM_VALUES)
        if some.dtype.kind in "biu":
            yield path, [0, checksum(some.tolist())]
        elif some.dtype.kind in "fc" and some.size:
            some = np.nan_to_num(some.real + some.imag, posinf=0, neginf=0).astype(np.float64).clip(-1e30, 1e30)
            sums = some @ _WEIGHTS[: len(some)] / np.sqrt(len(some))
            yield path, [float(f"{number:.4g}") for number in (1e-6 + _TOLERANCE * np.abs(some).max(), *sums)]
    elif isinstance(value, str) and os.sep not in value:
        yield path, [0, checksum(value)]
    elif isinstance(value, Mapping):
        for key, item in value.items():
            yield from _fields(item, f"{path}/{key}")
    elif isinstance(value, list | tuple):
        for number, item in enumerate(value[:_NUM_VALUES]):
            yield from _fields(item, f"{path}/{number}")


def _differ(sample: Fields, other: Fields) -> bool:
    names = sample.keys() & other.keys()
    return not all(np.allclose(sample[name][1:], other[name][1:], rtol=0, atol=sample[name][0]) for name in names)
