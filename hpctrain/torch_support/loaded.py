"""Lets code that also serves NumPy and CuPy recognise torch's objects, without importing torch."""

from __future__ import annotations

import sys
from functools import cache
from importlib.util import find_spec
from operator import attrgetter
from typing import Any


def from_torch(*names: str) -> tuple[Any, ...]:
    """Return these classes or functions of torch, such as "utils.data.Subset", for `isinstance` or `in`.

    The tuple is empty if the program has not imported torch, and so cannot have any of its objects.
    """
    return _look_up(names) if sys.modules.get("torch") else ()


@cache
def _look_up(names: tuple[str, ...]) -> tuple[Any, ...]:
    return tuple(attrgetter(name)(sys.modules["torch"]) for name in names)


@cache
def is_torch_installed() -> bool:
    """Return whether torch could be imported."""
    return find_spec("torch") is not None
