"""The signal handlers of a script that has no run, and the stop request that they may have heard."""

from __future__ import annotations

import signal

from hpctrain.launch.supervision import StopOrder, supervision


def handled_signals() -> list[signal.Signals]:
    """Before a run is open, each handler is the script's."""
    return [number for number in (signal.SIGTERM, signal.SIGUSR1) if callable(signal.getsignal(number))]


def order_of_supervisor() -> StopOrder | None:
    """Its stop request, if it has made one."""
    files = supervision()
    return files.read_stop() if files else None


def has_heard_stop() -> bool:
    """Whether the script has a handler, and was asked to stop."""
    return bool(handled_signals()) and order_of_supervisor() is not None
