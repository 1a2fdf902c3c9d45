"""The collate function of a loader where torch is not installed."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from hpctrain.arrays.library import namespace_of, package_of
from hpctrain.errors import DataError


def stack_samples(samples: list[Any]) -> Any:
    """Return a batch with the structure of one sample, as torch's `default_collate` does, but of NumPy or CuPy.

    Arrays and numbers get a first axis for the samples. Texts become a list. Raises DataError and ValueError.
    """
    first = samples[0]
    if package_of(first):
        return namespace_of(first).stack(samples)
    if isinstance(first, str | bytes):
        return samples
    if isinstance(first, int | float | complex | np.generic):
        return np.array(samples)
    if isinstance(first, Mapping):
        return {key: stack_samples([sample[key] for sample in samples]) for key in first}
    if not isinstance(first, tuple | list):
        raise DataError(f"a {type(first).__name__} is no array, number or text, so the loader needs a collate_fn")

    if len(lengths := {len(sample) for sample in samples}) > 1:
        raise DataError(f"the samples have from {min(lengths)} to {max(lengths)} items")
    fields = [stack_samples([*field]) for field in zip(*samples, strict=True)]
    if hasattr(first, "_make"):  # a named tuple
        return first._make(fields)
    return tuple(fields) if isinstance(first, tuple) else fields
