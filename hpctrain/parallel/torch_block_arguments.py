"""`BlockArguments`: the arguments of a block as they were before its call, such as a cache to which it appends."""

from __future__ import annotations

from contextlib import suppress
from copy import copy
from functools import partial
from operator import is_
from typing import Any

import torch

from hpctrain.base.user_objects import CONTAINERS, attributes_of, content_of, copy_with, dict_of, is_generator

_MOST_LEVELS, _MOST_ITEMS = 8, 1000  # that are copied; the rest is taken for constant data
_SCALARS = (type(None), bool, int, float, str, torch.dtype, torch.device)


class BlockArguments:
    """Create it before the call.

    Attributes:
        versions: the tensors among them, with the number of their changes.
        generators: the random generators among them, which are not copied.
    """

    def __init__(self, arguments: list[Any]) -> None:
        self.versions: list[tuple[torch.Tensor, int]] = []
        self.generators: list[Any] = []
        self._originals: dict[int, tuple[Any, Any, list[Any]]] = {}  # copy, original and the copy's parts, by its id
        self._copies = [self._copied(argument, _MOST_LEVELS, is_first=True) for argument in arguments]

    def release_changed(self) -> None:
        """After the call: outputs that it has added to a cache would keep their own graph alive."""
        self._originals = {key: entry for key, entry in self._originals.items() if self._is_same(*entry[:2])}

    def again(self) -> list[Any]:
        """What has not changed is given itself, because a block may compare it with `is`, or use it as a key."""
        return [self._copied(argument, _MOST_LEVELS, is_first=False) for argument in self._copies]

    def _copied(self, value: Any, levels: int, *, is_first: bool) -> Any:
        """Return new containers and objects around the same tensors and modules."""
        if type(value) in _SCALARS:
            return value
        if is_first and type(value) is torch.Tensor and not value.is_inference():
            self.versions.append((value, value._version))
        if is_first and is_generator(value):
            self.generators.append(value)
        if not levels or not _may_be_copied(value):
            return value
        if id(value) in self._originals and self._is_same(value, self._originals[id(value)][1]):
            return self._originals[id(value)][1]
        inner = partial(self._copied, levels=levels - 1, is_first=is_first)
        other = value
        with suppress(Exception):  # an object may refuse to be copied in any way
            other = copy(value) if hasattr(type(value), "__copy__") else copy_with(value, inner)
        if is_first and other is not value:
            self._originals[id(other)] = other, value, [*attributes_of(other).values(), *content_of(other)]
        return other

    def _is_same(self, copied: Any, present: Any) -> bool:
        if copied is present:
            return True
        if id(copied) not in self._originals or self._originals[id(copied)][1] is not present:
            return False
        before = self._originals[id(copied)][2]
        now = [*attributes_of(present).values(), *content_of(present)]
        return len(before) == len(now) and (all(map(is_, before, now)) or all(map(self._is_same, before, now)))


def _may_be_copied(value: Any) -> bool:
    if isinstance(value, torch.Tensor | torch.nn.Module) or is_generator(value):
        return False
    if hasattr(type(value), "__del__") or type(value).__module__.startswith("hpctrain."):
        return False
    if isinstance(value, CONTAINERS):
        return len(value) <= _MOST_ITEMS
    return bool(dict_of(value) or attributes_of(value))
