"""`SampleDigest`: what ranks and resumes compare a map-style data set by. Taking one reads no sample.

The folder that holds the files, and floats within about 1%, do not count as differences. Checkpoints hold digests, so
values are reduced to a checksum or a few sums.
"""

from __future__ import annotations

from collections import UserDict, defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import is_dataclass
from itertools import islice
from pathlib import PurePath
from typing import Any, NamedTuple

import numpy as np

from hpctrain.arrays.excerpts import excerpt, spread
from hpctrain.arrays.library import on_host, package_of
from hpctrain.base.user_objects import attributes_of, is_array
from hpctrain.checks.samples.held_samples import held_entries, reached_classes
from hpctrain.run.loading.sample_checksum import checksum
from hpctrain.torch_support.loaded import from_torch

_NUM_INDICES = 1024
_NUM_VALUES = 32  # of an array or a list in a sample
MOST_COLUMNS = 64
_DEEPEST = 4
_TOLERANCE = 1e-2  # processors and libraries round differently, also in 16 bits

Fields = dict[str, list[float]]
"""By their places in a data set or a sample: a tolerance, and then the numbers to compare."""


class SampleDigest(NamedTuple):
    """The length of a data set, a checksum of the indices of its Subsets, and what it holds."""

    length: int
    indices: int
    held: Fields

    @classmethod
    def of(cls, dataset: Any, *, with_content: bool = True) -> SampleDigest:
        """Without content, only the length and the indices count."""
        length, held = len(dataset), Fields()
        if with_content:
            with suppress(Exception):  # such as for a sparse tensor: the parts before it still count
                for path, entries in islice(held_entries(dataset, length), MOST_COLUMNS):
                    held |= fields_of(entries, path)
                for names in reached_classes(dataset):
                    held[f"a dict of classes of {checksum(sorted(names)):x}"] = [0, checksum(names)]
        return cls(length, _indices_checksum(dataset), held)

    @property
    def suffix(self) -> str:
        """What tells it from others of its length in a name, such as "400-held-1f3a"."""
        return f"-held-{checksum([self.indices, sorted(self.held.values())]):x}"

    def differs_in_indices(self, reference: SampleDigest) -> bool:
        """Then the samples certainly differ. Other entries may be no part of them."""
        return (self.length, self.indices) != (reference.length, reference.indices)

    def difference(self, reference: SampleDigest) -> str:
        """Say how it differs; "" if it does not."""
        if self.length != reference.length:
            return f"{self.length:,} samples, not {reference.length:,}"
        if self.indices != reference.indices:
            return "a Subset has other indices"
        if names := differing_fields(self.held, reference.held):
            attribute = ".".join(part.rpartition(" of ")[0] or part for part in names[0].split("/"))
            return f"other entries in {attribute}"
        return ""


def differing_fields(fields: Fields, other: Fields) -> list[str]:
    """Return their names. Fields that only one has do not count, because people edit their code."""
    names = [name for name in fields if len(fields[name]) == len(other.get(name, ()))]
    return [name for name in names if not np.allclose(fields[name][1:], other[name][1:], rtol=0, atol=fields[name][0])]


def fields_of(samples: list[Any], path: str = "") -> Fields:
    """Reduce the texts and the numbers that some samples have at each place."""
    texts, numbers = defaultdict(list), defaultdict(list)
    for sample in samples:
        for name, value in _values_in(sample, path, _DEEPEST):
            if isinstance(value, str):
                texts[name].append(value)
            elif value.dtype.kind in "biufc" and value.size:
                numbers[name].append(value)
    fields: Fields = {name: [0, checksum(_without_folders(values))] for name, values in texts.items()}
    fields |= {name: _reduced(np.concatenate(values)) for name, values in numbers.items()}
    return dict(islice(fields.items(), MOST_COLUMNS))


def _values_in(value: Any, path: str, depth: int) -> Iterator[tuple[str, Any]]:
    if isinstance(value, str | PurePath):
        yield path, str(value)
    elif isinstance(value, bytes):
        yield path, value.decode("latin-1")
    elif isinstance(value, from_torch("Tensor")):
        yield path, np.array(excerpt(value.detach(), _NUM_VALUES).tolist())
    elif package_of(value) == "cupy" and is_array(value):
        yield path, on_host(excerpt(value, _NUM_VALUES))
    elif isinstance(value, int | float | np.generic | np.ndarray):
        yield path, excerpt(np.asarray(value), _NUM_VALUES)
    elif not depth:
        return
    elif isinstance(value, dict | UserDict):
        for key, item in islice(dict.items(value.data if isinstance(value, UserDict) else value), _NUM_VALUES):
            yield from _values_in(item, f"{path}/{key}", depth - 1)
    elif isinstance(value, list | tuple):
        for number, item in enumerate(value[:_NUM_VALUES]):
            yield from _values_in(item, f"{path}/{number}", depth - 1)
    elif is_dataclass(value):
        yield from _values_in(attributes_of(value), path, depth)
    else:  # such as a record or a data set for one file, whose numbers may be counters
        for name, item in attributes_of(value).items():
            if isinstance(item, str | PurePath):
                yield f"{path}/{name}", str(item)


def _without_folders(texts: list[str]) -> list[str]:
    """Of paths, keep the last part that tells them apart: data may move, and each may end in "image.nii"."""
    if len(texts) == 1 and "/" not in texts[0]:
        return texts
    for parts in zip(*(reversed(text.split("/")) for text in texts), strict=False):
        if len({*parts}) > 1:
            return [*parts]
    return []


def _reduced(numbers: np.ndarray) -> list[float]:
    if numbers.dtype.kind in "biu":
        return [0, checksum(numbers.tolist())]
    numbers = np.nan_to_num(numbers.real + numbers.imag, posinf=0, neginf=0).astype(np.float64).clip(-1e30, 1e30)
    weights = np.cos(np.outer(np.arange(1, len(numbers) + 1) ** 2, [1, 2, 3]))  # irregular, and the same everywhere
    sums = numbers @ weights / np.sqrt(len(numbers))
    return [float(f"{number:.4g}") for number in (1e-6 + _TOLERANCE * np.abs(numbers).max(), *sums)]


def _indices_checksum(dataset: Any) -> int:
    """Return a checksum of up to 1,024 indices of each `Subset` in a data set."""
    subset_class = from_torch("utils.data.Subset")
    sequences: tuple[Any, ...] = (list, tuple, range, np.ndarray, *from_torch("Tensor"))
    if isinstance(dataset, from_torch("utils.data.ConcatDataset")):
        return checksum([_indices_checksum(part) for part in dataset.datasets])
    if isinstance(dataset, subset_class) and isinstance(dataset.indices, sequences):
        indices = [dataset.indices[place] for place in spread(len(dataset.indices), _NUM_INDICES)]
        return checksum(indices, _indices_checksum(dataset.dataset))
    wrapped = [value for value in getattr(dataset, "__dict__", {}).values() if isinstance(value, subset_class)]
    return checksum([_indices_checksum(subset) for subset in wrapped if subset.dataset is not dataset])
