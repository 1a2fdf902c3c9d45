"""`WorkerCopies`: notices when the workers of a task hold an outdated copy of its data set or of its `collate`."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from types import CodeType, FunctionType
from typing import Any

import numpy as np
import torch

from hpctrain.base.own_modules import is_library
from hpctrain.base.user_objects import CONTAINERS, content_of
from hpctrain.run.loading.torch_checksum import checksum
from hpctrain.torch_support.torch_user_state import reached_from, references
from hpctrain.train.task import Callback, Task

_MOST_BYTES = 2**25  # of an array that is compared whole
_NOT_FOR_BATCHES = {"__new__", "__init__", "__post_init__", "__repr__", "__eq__"}  # these name every attribute
_READING_ANY_ATTRIBUTE = {"getattr", "vars", "__dict__", "asdict", "astuple"}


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
    """A task or a configuration also holds counters and models, so only the attributes count that the code names."""
    names: set[str] = set()
    has_chosen_by_names = False

    def follow(value: Any) -> Iterable[Any]:
        nonlocal has_chosen_by_names
        if type(value) is FunctionType:
            names.update(_names_in(value.__code__) - {"__init__"})
        kind = value if issubclass(type(value), type) else type(value)  # `super()` leads to the class
        if not (issubclass(kind, Task | Callback) or _is_of_script_alone(value)) or names & _READING_ANY_ATTRIBUTE:
            return references(value)
        has_chosen_by_names = True
        members = [item for holder in (value, *kind.__mro__[:-1]) for item in vars(holder).items()]
        return [member for name, member in members if name in names or _is_called_by_python(name, member)]

    while True:  # a method that is found may name further ones
        num_names = len(names)
        reached = reached_from([root], follow)
        if not has_chosen_by_names or len(names) == num_names:
            return reached


def _is_of_script_alone(value: Any) -> bool:
    """The code of a library is not searched for names, so an object with such a base keeps all its attributes."""
    bases = type(value).__mro__[:-1]
    return bool(bases) and not any(is_library(str(base.__module__)) for base in bases)


def _is_called_by_python(name: str, member: Any) -> bool:
    return type(member) is FunctionType and name.startswith("__") and name not in _NOT_FOR_BATCHES


def _names_in(code: CodeType) -> set[str]:
    """Texts count too, as in `hasattr(self, "scale")`."""
    names = {*code.co_names}
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            names |= _names_in(constant)
        elif isinstance(constant, str):
            names.update(constant.split("."))
    return names
