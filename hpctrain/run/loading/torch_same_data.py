"""Checks that all ranks have the same map-style data set, by the indices of its subsets and by a few samples.

It compares the length, up to 1,024 indices of each `Subset`, and six samples, which are read from a shallow copy of the
data set or in a worker. Paths, values that change from read to read, and floats within 1% do not count as differences.
Runs with differential privacy compare no samples.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from copy import copy, deepcopy
from typing import Any

import numpy as np
import torch
from torch.utils.data import ConcatDataset, Subset

from hpctrain.collectives.group import Group
from hpctrain.errors import DataError
from hpctrain.run.loading.torch_checksum import checksum
from hpctrain.run.loading.torch_reader import SampleReader, SampleRequest
from hpctrain.run.loading.torch_sampler_state import GENERATORS

_NUM_SAMPLES = 6
_NUM_READS = (1, 24)  # a difference counts only if it lasts: a random flip often falls the same way a few times
_NUM_INDICES = 1024
_NUM_VALUES = 32  # of an array or a list in a sample
_LONGEST_COPIED = 4096
_DEEPEST = 6
_TOLERANCE = 1e-2  # processors and libraries round differently, also in 16 bits

Fields = dict[str, np.ndarray]


def check_same_data(dataset: Any, world: Group, options: Mapping[str, Any], *, is_private: bool) -> None:
    """Raise DataError if the data set certainly differs between ranks. All ranks. `options` are those of its loader.

    No sample of private data is read, because neither its values nor the verdict would have noise.
    """
    if world.size == 1:
        return
    for num_reads in _NUM_READS:
        samples = [] if is_private else _repeatable_fields(dataset, options, num_reads)
        difference = _difference(dataset, samples, world)
        if not difference:
            return
    error = DataError(
        f"{difference}: give all ranks the whole data set. Make and split it with the same seed, as in "
        "random_split(..., generator=torch.Generator().manual_seed(0)), and sort lists of files. Inside the "
        "loops of a run, the global generators differ by replica"
    )
    error.is_everywhere = True
    raise error


def _difference(dataset: Any, samples: list[Fields], world: Group) -> str:
    """Say how the first rank that differs from rank 0 does so; "" if none does. All ranks."""
    length = len(dataset)
    indices = _indices_checksum(dataset)
    reference = world.comm.gather_objects((length, indices, [] if world.rank else samples))[0]
    difference = ""
    if length != reference[0]:
        difference = f"{length:,} samples, not {reference[0]:,}"
    elif indices != reference[1]:
        difference = "a Subset has other indices"
    elif samples and 2 * sum(map(_differ, samples, reference[2])) >= len(samples):  # fewer may be rare augmentations
        difference = "the same indices give other samples"
    for rank, reason in enumerate(world.comm.gather_objects(difference)):
        if reason:
            return f"the {type(dataset).__name__} of rank {rank} differs from that of rank 0 ({reason})"
    return ""


def _spread(length: int, number: int) -> np.ndarray:
    return np.linspace(0, length - 1, min(length, number), dtype=np.int64)


def _indices_checksum(dataset: Any) -> int:
    if isinstance(dataset, ConcatDataset):
        return checksum([_indices_checksum(part) for part in dataset.datasets])
    if isinstance(dataset, Subset) and isinstance(dataset.indices, list | tuple | range | np.ndarray | torch.Tensor):
        indices = [dataset.indices[place] for place in _spread(len(dataset.indices), _NUM_INDICES).tolist()]
        return checksum(indices, _indices_checksum(dataset.dataset))
    wrapped = [value for value in getattr(dataset, "__dict__", {}).values() if isinstance(value, Subset)]
    return checksum([_indices_checksum(subset) for subset in wrapped if subset.dataset is not dataset])


def _repeatable_fields(dataset: Any, options: Mapping[str, Any], num_reads: int) -> list[Fields]:
    """Read a few samples under fixed seeds, and return the fields that were the same each time."""
    ids = _spread(len(dataset), _NUM_SAMPLES)
    try:
        if options.get("num_workers"):  # files that this process opened would be shared by all later workers
            in_worker = {**options, "num_workers": 1, "persistent_workers": False, "pin_memory": False}
            reader = SampleReader(dataset, _fields_of_samples, seed=0, rank=0, **in_worker)
        else:
            reader = SampleReader(_trial_copy(dataset, _DEEPEST, {}), _fields_of_samples, seed=0, rank=0)
        ((first, *others),) = reader.read([SampleRequest([ids] * num_reads, 0)])
    except Exception:  # the loader reports a sample that cannot be read, if it ever needs it
        return []
    random_fields = set()
    for other in others:
        for sample, again in zip(first, other, strict=True):
            random_fields |= {name for name in sample if not np.array_equal(sample[name], again.get(name))}
    return [{name: sample[name] for name in sample.keys() - random_fields} for sample in first]


def _trial_copy(value: Any, depth: int, copies: dict[int, Any]) -> Any:
    """Return an object with the same data, whose counters, generators and lazily opened files are its own."""
    if isinstance(value, GENERATORS):
        return deepcopy(value)
    if id(value) in copies or not depth or isinstance(value, type | np.ndarray | torch.Tensor):
        return copies.get(id(value), value)
    copied = value
    if type(value) in (list, tuple, dict) and len(value) > _LONGEST_COPIED:
        copied = copy(value)
    elif type(value) in (list, tuple):
        copied = type(value)(_trial_copy(item, depth - 1, copies) for item in value)
    elif isinstance(value, dict):
        copied = copy(value)
        for key, item in value.items():
            copied[key] = _trial_copy(item, depth - 1, copies)
    elif hasattr(value, "__dict__") and type(value).__new__ is object.__new__:  # type: ignore[comparison-overlap]
        if hasattr(type(value), "__del__"):
            raise TypeError("a copy would close the files of the original")
        copied = copies[id(value)] = object.__new__(type(value))
        vars(copied).update({name: _trial_copy(item, depth - 1, copies) for name, item in vars(value).items()})
    copies[id(value)] = copied
    return copied


def _fields_of_samples(samples: list[Any]) -> list[Fields]:
    return [dict(_fields(sample, "")) for sample in samples]


def _fields(value: Any, path: str) -> Iterator[tuple[str, np.ndarray]]:
    """Yield a few numbers of each array, number and text in a sample. Paths may differ between nodes."""
    if isinstance(value, torch.Tensor):
        some = value.detach().reshape(-1)[_spread(value.numel(), _NUM_VALUES)]
        yield path, np.nan_to_num(some.tolist(), posinf=0, neginf=0)
    elif isinstance(value, int | float) or hasattr(value, "__array_interface__"):
        array = np.asarray(value)
        if array.dtype.kind in "biufc":
            yield path, np.nan_to_num(array.flat[_spread(array.size, _NUM_VALUES)], posinf=0, neginf=0)
    elif isinstance(value, str) and os.sep not in value:
        yield path, np.array([checksum(value)])
    elif isinstance(value, Mapping):
        for key, item in value.items():
            yield from _fields(item, f"{path}/{key}")
    elif isinstance(value, list | tuple):
        for number, item in enumerate(value[:_NUM_VALUES]):
            yield from _fields(item, f"{path}/{number}")


def _differ(sample: Fields, other: Fields) -> bool:
    for name in sample.keys() & other.keys():
        first, second = sample[name], other[name]
        if first.shape != second.shape:
            return True
        if first.dtype.kind in "fc":
            if not np.allclose(first, second, atol=1e-6 + _TOLERANCE * np.abs(first).max(initial=0)):
                return True
        elif not np.array_equal(first, second):
            return True
    return False
