"""Arguments and results of a torch module: tensors, alone or in tuples, lists and mappings."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, MutableMapping
from copy import copy
from typing import Any

import torch


def call_with(module: Callable[..., Any], inputs: Any) -> Any:
    """The outputs for `inputs`: one tensor, or several in a tuple, or in a mapping from argument names."""
    if isinstance(inputs, Mapping):
        return module(**inputs)
    return module(*inputs) if isinstance(inputs, (tuple, list)) else module(inputs)


def tensors_in(value: Any) -> Iterator[torch.Tensor]:
    """All of them, in their order."""
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, (tuple, list)):
        for its in value:
            yield from tensors_in(its)
    elif isinstance(value, Mapping):
        yield from tensors_in([*value.values()])


def each_tensor(value: Any, change: Callable[[torch.Tensor], Any]) -> Any:
    """The same structure with other tensors.

    Tuples, lists and mappings keep their types, and other values are unchanged.
    """
    if isinstance(value, torch.Tensor):
        return change(value)
    if isinstance(value, MutableMapping):
        made = copy(value)
        for name, its in value.items():
            made[name] = each_tensor(its, change)
        return made
    if isinstance(value, (tuple, list)):
        changed = [each_tensor(its, change) for its in value]
        return value._make(changed) if hasattr(value, "_make") else type(value)(changed)
    return value
