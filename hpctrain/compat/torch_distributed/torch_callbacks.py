"""Names for the collectives started by callbacks of futures, the same on all ranks.

Callbacks run in threads, in a different order on each rank; but if a future is complete already, torch runs the
callback at once in the thread that adds it. So neither thread nor time identifies the callback that started a
collective. Its name does:

    all_reduce 5 ──> then(f) is 5>0 ──────────> then(g) is 5>0>0
                     f starts 5>0:0, 5>0:1      g starts 5>0>0:0
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from functools import wraps
from hashlib import blake2b
from itertools import count
from typing import Any
from weakref import WeakKeyDictionary

import torch

from hpctrain.torch_support import internals, patches

_LONGEST_NAME = 100  # callbacks may start collectives with further callbacks


class Origin:
    """The origin of a collective: the future from which it follows, or the callback that started it, numbered in
    program order.

    Attributes:
        group: the group of the first collective in this chain.
    """

    def __init__(self, name: str, group: object) -> None:
        """`name` is the prefix of the names."""
        self.group = group
        self._name = name if len(name) <= _LONGEST_NAME else blake2b(name.encode(), digest_size=16).hexdigest()
        self._numbers = count()

    def next_name(self) -> str:
        """The next name."""
        return f"{self._name}{next(self._numbers)}"

    def callback(self, function: Callable[[Any], Any]) -> tuple[Callable[[Any], Any], Origin]:
        """A named callback that replaces `function`, and the origin of everything that follows from its own future."""
        name = self.next_name()
        started = Origin(f"{name}:", self.group)

        def run(future: Any) -> Any:
            token = _running.set(started)
            try:
                return function(future)
            finally:
                _running.reset(token)

        return run, Origin(f"{name}>", self.group)


_running: ContextVar[Origin | None] = ContextVar("started by callback", default=None)
_following: WeakKeyDictionary[Any, Origin] = WeakKeyDictionary()  # by future, which has no place for it


def started_by_callback() -> Origin | None:
    """Names for the collectives started by this thread, while it runs a callback with a name."""
    return _running.get()


def name_callbacks(future: Any, origin: Origin) -> None:
    """Name the callbacks that are added to `future`, and to futures that follow from it."""
    _following[future] = origin


def follow_futures() -> None:
    """Make torch's futures pass names on to those that follow from them.

    Once in a process; other futures are unchanged.
    """
    futures = torch.Future
    then, add_done_callback, collect_all = futures.then, futures.add_done_callback, internals.collect_all

    @wraps(then)
    def then_named(future: Any, callback: Callable[[Any], Any]) -> Any:
        origin = _following.get(future)
        if origin is None:
            return then(future, callback)
        callback, follows = origin.callback(callback)
        following = then(future, callback)
        name_callbacks(following, follows)
        return following

    @wraps(add_done_callback)
    def add_named(future: Any, callback: Callable[[Any], Any]) -> None:
        origin = _following.get(future)
        add_done_callback(future, callback if origin is None else origin.callback(callback)[0])

    @wraps(collect_all)
    def collect_named(collected: list[Any]) -> Any:
        together = collect_all(collected)
        origins = [origin for future in collected if (origin := _following.get(future)) is not None]
        if origins:
            name_callbacks(together, Origin(f"{origins[0].next_name()}>", origins[0].group))
        return together

    patches.replace(patches.FUTURES, lambda _: then_named, lambda _: add_named, lambda _: collect_named)
