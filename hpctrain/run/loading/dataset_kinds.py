"""Whether a user's data set is a stream, and how long it is."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from hpctrain.torch_support.loaded import from_torch


def is_stream(dataset: Any) -> bool:
    """Whether it is an IterableDataset, or can only be iterated."""
    if isinstance(dataset, from_torch("utils.data.IterableDataset")):
        return True
    only_iterable = hasattr(dataset, "__iter__") and not hasattr(dataset, "__getitem__")
    return only_iterable and not isinstance(dataset, from_torch("utils.data.DataLoader"))


def stated_length(dataset: Any) -> int | None:
    """None if it has no `__len__`, or if that raises TypeError, as a chain of streams does."""
    with suppress(TypeError, NotImplementedError):
        return len(dataset)
    return None
