"""Copies a batch of any type, because the code of a user may change it in place."""

from __future__ import annotations

from collections.abc import Iterable
from copy import deepcopy
from typing import Any

import numpy as np
import torch

from hpctrain.arrays.nest import arrays_in
from hpctrain.base.user_objects import CONTAINERS, attributes_of, content_of, walk
from hpctrain.train.task import Task


def copied(batch: Any) -> Any:
    """Return it with new arrays and containers. Other objects, such as a tokenizer, stay the same ones."""
    copies: dict[int, Any] = {}

    def follow(value: Any) -> Iterable[Any]:
        if torch.is_tensor(value):  # `deepcopy` would copy all that a view lies in
            copies[id(value)] = value.detach().clone().requires_grad_(value.requires_grad)
        elif isinstance(value, CONTAINERS) or _holds_arrays(value):
            return [*content_of(value), *attributes_of(value).values()]
        elif type(value) is not np.ndarray:
            copies[id(value)] = value
        return ()

    try:
        walk([batch], follow)
        return deepcopy(batch, copies)
    except Exception:  # training needs no copy, so a class of the user need not allow one
        return batch


def _holds_arrays(value: Any) -> bool:
    is_shared = isinstance(value, torch.nn.Module | torch.utils.data.Dataset | Task)
    if is_shared or hasattr(type(value), "__del__"):  # a copy would close the files of the original
        return False
    return any(True for _ in arrays_in(attributes_of(value), lambda part: isinstance(part, torch.Tensor | np.ndarray)))
