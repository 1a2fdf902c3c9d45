"""Stop request: a signal only sets a flag, and the ranks agree on it at the end of a step."""

from __future__ import annotations

import signal
from types import FrameType

# SIGINT: Ctrl-C. SIGTERM: a launcher or Slurm. SIGUSR1: Slurm's --signal, sent some time before a limit. SIGHUP: the
# terminal was closed, or the connection to it is lost.
SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGHUP)


def is_of_submitit(handler: object) -> bool:
    """Whether this signal handler is submitit's, which requeues the job and exits."""
    return str(getattr(handler, "__module__", "")).startswith("submitit.")


class StopRequest:
    """Whether, and by which signal, this rank was asked to stop.

    Use it as a context: it catches the signals inside, and restores their handlers at the end. After a request, all but
    SIGINT remain ignored, since another one while the process ends would change its exit code. A second Ctrl-C ends the
    process at once. A process that ignores SIGHUP, as `nohup` starts it, goes on doing so.
    """

    def __init__(self) -> None:
        self.signal: signal.Signals | None = None
        self._before: dict[signal.Signals, object] = {}

    def __enter__(self) -> StopRequest:
        for number in SIGNALS:
            if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:
                self._before[number] = signal.signal(number, self._on_signal)
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._before.items():
            again = signal.SIG_IGN if self and number != signal.SIGINT else handler
            signal.signal(number, again)  # type: ignore[arg-type]

    def foreign_handlers(self) -> dict[signal.Signals, object]:
        """Those of the program that may be another launcher's, and that must therefore wait for a save."""
        handlers: dict[signal.Signals, object] = {signal.SIGUSR2: signal.getsignal(signal.SIGUSR2)}
        if is_of_submitit(before := self._before.get(signal.SIGUSR1)):  # which can be told to warn with this signal
            handlers[signal.SIGUSR1] = before
        return {number: handler for number, handler in handlers.items() if callable(handler)}

    def _on_signal(self, number: int, _: FrameType | None) -> None:
        if self.signal is signal.SIGINT and number == signal.SIGINT:
            raise KeyboardInterrupt
        self.signal = signal.Signals(number)

    def __bool__(self) -> bool:
        return self.signal is not None
