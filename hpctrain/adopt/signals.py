"""Lets a stop request reach the signal handlers of a script, on every rank, as it does under torchrun."""

from __future__ import annotations

import os
import signal
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import FrameType

from hpctrain.launch.stop_relay import StopRelay
from hpctrain.launch.supervision import StopOrder, supervision
from hpctrain.resilience.stop_request import StopRequest

_SIGNALS = (signal.SIGTERM, signal.SIGUSR1)
_SECONDS_FOR_RELAY = 60.0  # in a large world, ranks look for a request only every few seconds


class SharedStopRequest(StopRequest):
    """It handles only signals that the script does not, and learns of the others by Python's wake-up descriptor.

    Attributes:
        forwards: whether a handler of SIGTERM, which is how torchrun asks for a stop, is also called for SIGUSR1.
    """

    forwards = True

    def __enter__(self) -> SharedStopRequest:
        for number in _SIGNALS:
            if not callable(signal.getsignal(number)):
                signal.signal(number, self._on_signal)
        reader, writer = os.pipe()
        os.set_blocking(writer, False)
        self._earlier_descriptor = signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        self._has_got_sigterm = False
        threading.Thread(target=self._listen, args=(reader,), name="hpctrain signals", daemon=True).start()
        os.register_at_fork(after_in_child=self._leave_child_alone)
        self._relay = StopRelay(self.__bool__)
        return self

    def __exit__(self, *_: object) -> None:
        """Another request while the process ends would change its exit code."""
        self._relay.close()
        for number in _SIGNALS:
            signal.signal(number, signal.SIG_IGN)

    def wait_for_relay(self) -> None:
        """At the end of the script: let its handler hear a request that is on its way. The handler may raise.

        Ranks hear a request at slightly different times. If the handler of the first exits, a collective of the others
        fails before their own handlers have saved.
        """
        files = supervision()
        if self.script_listens and files and files.read_stop():
            deadline = time.monotonic() + _SECONDS_FOR_RELAY
            while not self and time.monotonic() < deadline:
                time.sleep(0.01)

    @property
    def script_listens(self) -> bool:
        """Whether the script has a handler for a stop."""
        return any(map(self._is_of_script, _SIGNALS))

    @property
    def order(self) -> StopOrder | None:
        """The request, if there is one."""
        return StopOrder.of(signal.SIGTERM if self._has_got_sigterm else self.signal) if self.signal else None

    def _is_of_script(self, number: int) -> bool:
        handler = signal.getsignal(number)
        return callable(handler) and handler != self._on_signal

    def _listen(self, reader: int) -> None:
        while byte := os.read(reader, 1):
            if byte[0] in _SIGNALS:
                self.signal = signal.Signals(byte[0])
                self._has_got_sigterm |= self.signal is signal.SIGTERM
            if self._earlier_descriptor >= 0:  # that of asyncio
                os.write(self._earlier_descriptor, byte)

    def _on_signal(self, number: int, _: FrameType | None) -> None:
        self.signal = signal.Signals(number)
        is_unheard = not (self._has_got_sigterm or self._is_of_script(number))
        if self.forwards and is_unheard and self._is_of_script(signal.SIGTERM):
            self._has_got_sigterm = True
            signal.raise_signal(signal.SIGTERM)

    def _leave_child_alone(self) -> None:
        """A pool ends its workers with SIGTERM, and launchers send SIGUSR1 to all processes of a rank."""
        signal.set_wakeup_fd(-1)
        for number, action in ((signal.SIGTERM, signal.SIG_DFL), (signal.SIGUSR1, signal.SIG_IGN)):
            if signal.getsignal(number) == self._on_signal:
                signal.signal(number, action)


class BackendConnections:
    """The sockets of the script's process groups. Closing them shows other ranks that the script has ended here.

    A signal handler may end the script on one rank while another waits for it in gloo, where no handler can run. Under
    torchrun the first process ends, so that wait fails, and the second handler gets its turn to save.
    """

    def __init__(self) -> None:
        self._sockets: set[tuple[int, str]] = set()

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Context in which a process group connects."""
        before = _open_sockets()
        yield
        self._sockets |= _open_sockets() - before

    def shut_down(self) -> None:
        """End the connections. Their descriptors stay open for torch."""
        for descriptor, _ in self._sockets & _open_sockets():
            with suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as connection:
                if not connection.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                    connection.shutdown(socket.SHUT_WR)


def _open_sockets() -> set[tuple[int, str]]:
    sockets = set()
    for descriptor in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            if (target := os.readlink(f"/proc/self/fd/{descriptor}")).startswith("socket:"):
                sockets.add((int(descriptor), target))
    return sockets
