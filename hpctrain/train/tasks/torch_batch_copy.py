"""Copies a batch of any type, because the code of a user may change it in place."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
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


def copied(batch: Any, *, keeps_graph: bool = True) -> Any:
    """Return it with new arrays and containers. Other objects, such as a tokenizer, stay the same ones.

    With `keeps_graph`, the copy shares the autograd graph of the batch, so that descriptors still depend on their
    positions. A backward pass through such a copy must retain the graph, or else no later copy allows one.
    """
    copies: dict[int, Any] = {}
    own_dicts: list[Any] = []
    has_graph = cache(lambda: keeps_graph and _has_graph(batch))
    earlier_nodes = cache(lambda: walk([node for last in _last_nodes(batch) for node in _before(last)], _before))

    def follow(value: Any) -> Iterable[Any]:
        if torch.is_tensor(value):  # `deepcopy` would copy all that a view lies in
            if not (value.requires_grad and has_graph()):
                tensor = value.detach().clone().requires_grad_(value.requires_grad)
            elif value.is_leaf or value.grad_fn in earlier_nodes():
                tensor = value  # the other tensors would not depend on a copy
            else:
                with torch.enable_grad():
                    tensor = value.clone()
            copies[id(value)] = tensor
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


@contextmanager
def derivatives_through(batch: Any) -> Iterator[list[None]]:
    """Context with a list that gets an entry whenever a derivative is taken through the graph of the batch."""
    calls: list[None] = []
    with ExitStack() as hooks:
        for node in _last_nodes(batch):
            hooks.enter_context(node.register_prehook(lambda _: calls.append(None)))
        yield calls


def _has_graph(batch: Any) -> bool:
    """Whether a tensor was computed from an input that requires a gradient.

    A graph of weights alone does not count, as that of an encoder in `collate`. Without it, several backward passes can
    use copies of one batch.
    """
    nodes = walk(_last_nodes(batch), _before)
    leaves = [node.variable for node in nodes if hasattr(node, "variable")]
    return not all(isinstance(leaf, torch.nn.Parameter) for leaf in leaves)


def _last_nodes(batch: Any) -> list[Any]:
    """Return the nodes of autograd that have computed the tensors of the batch."""
    tensors = [value for value in reached_from([batch], most=MOST_NEAR) if issubclass(type(value), torch.Tensor)]
    return [tensor.grad_fn for tensor in tensors if tensor.grad_fn]


def _before(node: Any) -> list[Any]:
    return [earlier for earlier, _ in node.next_functions if earlier]


def _is_record(value: Any, batch: Any) -> bool:
    """Whether it holds arrays of this batch. Another object may be shared by all batches, such as a grid."""
    is_plain = is_dataclass(value) or isinstance(value, Mapping | SimpleNamespace)
    if not (value is batch or is_plain or hasattr(type(value), "to")):
        return False
    is_shared = isinstance(value, torch.nn.Module | torch.utils.data.Dataset | Task)
    if is_shared or hasattr(type(value), "__del__"):  # a copy would close the files of the original
        return False
    return any(True for _ in arrays_in(attributes_of(value), lambda part: isinstance(part, torch.Tensor | np.ndarray)))
