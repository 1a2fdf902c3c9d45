"""The names that the handlers of stop signals use. A flag that one has set must not stop the next start."""

from __future__ import annotations

import signal
from collections.abc import Iterator

_STOP_SIGNALS = (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGINT)


def names_in_signal_handlers() -> Iterator[tuple[str, str]]:
    """Yield the module of a handler with each of its variables, attributes and keys."""
    for handler in map(signal.getsignal, _STOP_SIGNALS):
        if code := getattr(handler, "__code__", None):
            for name in (*code.co_names, *code.co_freevars, *code.co_consts):
                if type(name) is str:
                    yield str(handler.__module__), name
