"""Guards: values that may tell a block that it is set up, as in `if self.std is None`, and that are not restored."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from enum import Enum
from itertools import islice
from types import FunctionType, ModuleType
from typing import Any

import numpy as np
import torch

from hpctrain.base.user_objects import closure_of, dict_of, globals_of
from hpctrain.torch_support.reachable import is_of_library, is_of_run

_MOST_ENTRIES = 100  # of a dict or an object in which a flag is looked for
_DEEPEST = 3  # levels of containers and objects
RESTORED_NUMBERS = bool, int, float  # a recomputation gets the earlier values of such attributes
TORCH_ATTRIBUTES = {*vars(torch.nn.Module())}  # mostly tables of hooks


def read_guards(layers: Sequence[torch.nn.Module]) -> list[Any]:
    """Return a summary of their attributes, and of the outer variables of their `forward`, to compare with `==`.

    It changes when a layer notes a set-up, but not each time that the layer stores a statistic.
    """
    guards = []
    for layer in layers:
        for name, value in (*vars(layer).items(), *layer._buffers.items()):
            if name not in TORCH_ATTRIBUTES:
                is_restored = type(value) in RESTORED_NUMBERS
                guards.append("number" if is_restored else _with_entries(value))
    for forward in dict.fromkeys(type(layer).forward for layer in layers):
        if type(forward) is FunctionType and not is_of_library(forward):
            guards += map(_with_entries, [*globals_of(forward).values(), *closure_of(forward).values()])
    return guards


def read_traces(layers: Sequence[torch.nn.Module]) -> list[Any]:
    """Like `read_guards`, but any change of an attribute or a hook shows, also a stored statistic. It is slower."""
    traces: list[Any] = []
    for layer in layers:
        traces.append([*layer._forward_pre_hooks, *layer._forward_hooks])
        for name, value in vars(layer).items():
            if name not in TORCH_ATTRIBUTES and type(value) not in RESTORED_NUMBERS:
                traces.append(_trace(value, _DEEPEST))
    return traces


def _trace(value: Any, depth: int) -> Any:
    kind = type(value)
    if kind in (bool, int, float, str):
        return value
    if kind is torch.Tensor:
        return id(value), 0 if value.is_inference() else value._version
    if kind is np.ndarray:
        return id(value), value.flat[:_MOST_ENTRIES].tobytes()
    if not depth or is_of_run(kind) or issubclass(kind, ModuleType | torch.Tensor | torch.nn.Module):
        return id(value)
    if kind in (list, tuple, deque, set):
        entries = value
    else:
        entries = dict.values(value if issubclass(kind, dict) else dict_of(value))
    return id(value), len(entries), [_trace(entry, depth - 1) for entry in islice(entries, _MOST_ENTRIES)]


def _with_entries(value: Any) -> Any:
    kind = type(value)
    if is_of_run(kind) or issubclass(kind, ModuleType | torch.Tensor):
        return _summary(value)
    entries = value if issubclass(kind, dict) else dict_of(value)
    return _summary(value), [*map(_summary, [*islice(dict.values(entries), _MOST_ENTRIES)])]


def _summary(value: Any) -> Any:
    kind = type(value)
    if kind is str or issubclass(kind, Enum):
        return value
    if kind in (bool, int, float, list, tuple, deque):
        return bool(value)
    if kind in (set, dict):
        return len(value)
    if kind is torch.Tensor:
        return kind, value.numel() == 0
    return kind
