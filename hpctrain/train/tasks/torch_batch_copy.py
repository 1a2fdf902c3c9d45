"""Copies a batch of any type, because the code of a user may change it in place."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from copy import deepcopy
from dataclasses import is_dataclass
from functools import cache
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

from hpctrain.arrays.nest import arrays_in
from hpctrain.base.user_objects import CONTAINERS, attributes_of, content_of, dict_of, walk
from hpctrain.torch_support.reachable import MOST_NEAR, reached_from
from hpctrain.train.task import Task


def copied(batch: Any) -> Any:
    """Return it with new arrays and containers. Other objects, such as a tokenizer, stay the same ones.

    So do the tensors of a graph, such as positions and their descriptors: copies would not depend on each other.
    """
    copies: dict[int, Any] = {}
    own_dicts: list[Any] = []
    has_graph = cache(lambda: _has_graph(batch))

    def follow(value: Any) -> Iterable[Any]:
        if torch.is_tensor(value) and value.requires_grad and has_graph():
            copies[id(value)] = value
        elif torch.is_tensor(value):  # `deepcopy` would copy all that a view lies in
            tensor = copies[id(value)] = value.detach().clone().requires_grad_(value.requires_grad)
            for name, attribute in vars(value).items():
                vars(tensor).setdefault(name, attribute)
        elif isinstance(value, CONTAINERS) or _is_record(value, batch):
            if dict_of(value) is value:  # a dict whose keys are its attributes
                own_dicts.append(value)
            return [*content_of(value), *attributes_of(value).values()]
        elif type(value) is not np.ndarray:
            copies[id(value)] = value
        return ()

    try:
        walk([batch], follow)
        batch_copy = deepcopy(batch, copies)
        for value in own_dicts:
            object.__setattr__(copies[id(value)], "__dict__", copies[id(value)])
        return batch_copy
    except Exception:  # training needs no copy, so a class of the user need not allow one
        return batch


def _has_graph(batch: Any) -> bool:
    """Whether a tensor was computed from an input that requires a gradient.

    A graph of weights alone does not count, as that of an encoder in `collate`. Without it, several backward passes can
    use copies of one batch.
    """
    tensors = [value for value in reached_from([batch], most=MOST_NEAR) if issubclass(type(value), torch.Tensor)]
    last_nodes = [tensor.grad_fn for tensor in tensors if tensor.grad_fn]
    nodes = walk(last_nodes, lambda node: [earlier for earlier, _ in node.next_functions if earlier])
    leaves = [node.variable for node in nodes if hasattr(node, "variable")]
    return not all(isinstance(leaf, torch.nn.Parameter) for leaf in leaves)


def _is_record(value: Any, batch: Any) -> bool:
    """Whether it holds arrays of this batch. Another object may be shared by all batches, such as a grid."""
    is_plain = is_dataclass(value) or isinstance(value, Mapping | SimpleNamespace)
    if not (value is batch or is_plain or hasattr(type(value), "to")):
        return False
    is_shared = isinstance(value, torch.nn.Module | torch.utils.data.Dataset | Task)
    if is_shared or hasattr(type(value), "__del__"):  # a copy would close the files of the original
        return False
    return any(True for _ in arrays_in(attributes_of(value), lambda part: isinstance(part, torch.Tensor | np.ndarray)))
