"""Tools to compose a step once, from the parts that have work."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")
Method = TypeVar("Method", bound=Callable[..., Any])


def within(context: Callable[[], AbstractContextManager[object]], function: Callable[P, T]) -> Callable[P, T]:
    """The function, with each call in a new context."""

    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        with context():
            return function(*args, **kwargs)

    return call


def idle(method: Method) -> Method:
    """Decorator: the method changes nothing. It returns None, its argument or an empty context.

    A subclass that overrides the method does not inherit the mark.
    """
    vars(method)["is_idle"] = True
    return method


def unless_idle(method: Method) -> Method | None:
    """The method, or None if calling it would have no effect."""
    return None if getattr(method, "is_idle", False) else method
