"""`BackendConnections`: lets the other ranks see that this one's script has ended, while its process lives on.

A signal handler may end the script on one rank while another waits for it in gloo, where no handler can run. Under
torchrun the first process ends, so that wait fails, and the second handler gets its turn to save.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress


class BackendConnections:
    """The sockets of the script's process groups."""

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
