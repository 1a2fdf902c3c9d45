"""The signal handlers of a script that has no run, and the stop request that they may have heard."""

from __future__ import annotations

import signal
from functools import cache

from hpctrain.launch.supervision import StopOrder, supervision

_SIGNALS = signal.SIGTERM, signal.SIGUSR1


def handled_signals() -> list[signal.Signals]:
    """Before a run is open, each handler is the script's."""
    return [number for number in _SIGNALS if callable(signal.getsignal(number))]


def order_of_supervisor() -> StopOrder | None:
    """Its stop request, if it has made one."""
    files = supervision()
    return files.read_stop() if files else None


def script_listens() -> bool:
    """Whether the script has a handler, or had one until a request came: many handlers begin by removing themselves."""
    seen = _seen_handlers()
    if handled := handled_signals():
        seen.update(handled)
    elif seen and signal.SIG_IGN not in [*map(signal.getsignal, seen)] and not order_of_supervisor():
        seen.clear()
    return bool(seen)


def has_heard_stop() -> bool:
    """Whether the script has a handler, and was asked to stop."""
    return script_listens() and order_of_supervisor() is not None


@cache
def _seen_handlers() -> set[signal.Signals]:
    """The signals for which this process had a handler at an earlier look."""
    return set()
