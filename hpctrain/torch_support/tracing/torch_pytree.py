"""Arguments and results of a torch module: nests (pytrees) of tensors; see `hpctrain.arrays.nest`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from hpctrain.arrays.nest import arrays_in, map_arrays

is_tensor = torch.Tensor.__instancecheck__
"""Same as `torch.is_tensor`, but faster: modes and subclasses ask it for each argument of each operation."""


def call_with(module: Callable[..., Any], inputs: Any) -> Any:
    """The outputs for `inputs`: one tensor, or several in a tuple, or in a mapping from argument names."""
    if isinstance(inputs, Mapping):
        return module(**inputs)
    return module(*inputs) if isinstance(inputs, (tuple, list)) else module(inputs)


def tensors_in(value: Any) -> Iterator[torch.Tensor]:
    """All of them, in their order."""
    return arrays_in(value, is_tensor)


def each_tensor(value: Any, change: Callable[[torch.Tensor], Any]) -> Any:
    """The same structure with other tensors."""
    return map_arrays(value, change, is_tensor)
