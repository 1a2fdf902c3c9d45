"""`LocalHook`: a hook of a distributed module that its copies do not share."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


class LocalHook:
    """A hook that does nothing in a copy of its module."""

    def __init__(self, call: Callable[..., None] | None = None) -> None:
        self._call = call

    def __call__(self, *args: Any) -> None:
        """Returns nothing, so torch keeps the state dict."""
        if self._call:
            self._call(*args)

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return LocalHook, ()
