"""`WorkerCopies`: notices when the workers of a task hold an outdated copy of its data set or of its `collate`."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from types import CodeType, FunctionType
from typing import Any

import numpy as np
import torch

from hpctrain.base.user_objects import CONTAINERS, content_of
from hpctrain.run.loading.torch_checksum import checksum
from hpctrain.torch_support.torch_user_state import reached_from, references
from hpctrain.train.task import Callback, Task

_MOST_BYTES = 2**25  # of an array that is compared whole
_CALLED_BY_PYTHON = {"__getitem__", "__getitems__", "__getattr__", "__call__"}
_READING_ANY_ATTRIBUTE = {"getattr", "vars", "__dict__"}


class WorkerCopies:
    """Workers should stay if they can: new ones lose their caches, and repeat what their own generators have drawn."""

    def __init__(self, *roots: Any) -> None:
        self._roots = roots
        self._reached: list[Any] = []  # kept, so that no other object gets one of their ids
        self._marks: list[int] = []

    def have_changed(self) -> bool:
        """Return whether anything that they use has changed since the last call."""
        reached = [value for root in self._roots for value in _used_by(root)]
        marks = []
        for value in {id(value): value for value in reached}.values():
            if type(value) in CONTAINERS:
                reached += content_of(value)
            elif type(value) is np.ndarray or (type(value) in (torch.Tensor, torch.nn.Parameter) and value.is_cpu):
                with suppress(Exception):  # such as for a tensor without values
                    stride = 1 + value.nbytes // _MOST_BYTES
                    marks.append(checksum(value[::stride] if value.ndim else value))
        marks += map(id, reached)
        before, self._marks, self._reached = self._marks, marks, reached
        return bool(before) and before != marks


def _used_by(root: Any) -> list[Any]:
    """A task also holds counters and its model, so only those of its attributes count that the code names."""
    names = {*_CALLED_BY_PYTHON}
    has_task = False

    def follow(value: Any) -> Iterable[Any]:
        nonlocal has_task
        if type(value) is FunctionType and value.__name__ != "__init__":
            names.update(_names_in(value.__code__))
        kind = value if issubclass(type(value), type) else type(value)  # `super()` leads to the class
        if not issubclass(kind, Task | Callback) or names & _READING_ANY_ATTRIBUTE:
            return references(value)
        has_task = True
        holders = value, *kind.__mro__
        return [member for holder in holders for name, member in vars(holder).items() if name in names]

    while True:  # a method that is found may name further ones
        num_names = len(names)
        reached = reached_from([root], follow)
        if not has_task or len(names) == num_names:
            return reached


def _names_in(code: CodeType) -> set[str]:
    inner = [_names_in(constant) for constant in code.co_consts if isinstance(constant, CodeType)]
    return {*code.co_names}.union(*inner)
