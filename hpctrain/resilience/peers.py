"""Peer watch: each rank notices when the next rank of its node is killed.

A killed rank cannot report itself, and the launcher names a process but no rank before it ends the others (Open MPI
after a quarter of a second). So the system notifies each rank at once when the process of the next rank on its node has
ended. It reports the lost rank, unless that rank ended normally or has reported an error itself.
"""

from __future__ import annotations

import atexit
import os
import select
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from hpctrain.base.system_calls import pidfd_open
from hpctrain.errors import CommunicationError

if TYPE_CHECKING:
    from hpctrain.comm.communicator import Communicator

_HAS_LEFT, _HAS_REPORTED = 1, 2
_SECONDS_TO_END_TOO = 0.05  # if all ranks are killed at once, none is reported

_WATCHES: list[PeerWatch] = []  # one for each world that this process has joined


class PeerWatch:
    """Watches the next rank of the node. All ranks of the node make it, and have it `begin`."""

    def __init__(self, node: Communicator, rank: int, size: int) -> None:
        """`rank` is that of this process in the world of `size`."""
        own = _pid_namespace()
        peers = node.gather_objects((rank, os.getpid(), own))
        self._rank, self._pid, namespace = peers[(node.rank + 1) % node.size]
        self._size = size
        self._states = node.shared_memory(1, "the states of ranks")
        self._mine, self._its = self._states[node.rank], self._states[(node.rank + 1) % node.size]
        self._process = -1
        if node.size > 1 and namespace == own:
            with suppress(OSError):  # an old kernel
                self._process = pidfd_open(self._pid)
        self._owner = os.getpid()

    def begin(self, then: Callable[[CommunicationError], object], at_once: Callable[[], object] = lambda: None) -> None:
        """Watch from now on, in a thread, where `then` is called if the other rank is lost.

        `at_once` is called first, as soon as that rank has ended without a word. On several nodes there may be no time
        for more: Open MPI aborts a rank whose connection breaks, and then ends all others within milliseconds.
        """
        _WATCHES.append(self)
        atexit.register(self.set_state, _HAS_LEFT)
        if self._process >= 0:
            threading.Thread(target=self._run, args=(then, at_once), name="hpctrain peer watch", daemon=True).start()

    def set_state(self, state: int) -> None:
        """Tell the rank that watches this one that it has left, or has reported an error."""
        if self._owner == os.getpid():  # and not a process that was forked from it
            self._mine[0] = max(state, self._mine[0])

    def _run(self, then: Callable[[CommunicationError], object], at_once: Callable[[], object]) -> None:
        ending = select.poll()  # `select.select` refuses descriptors from 1024
        ending.register(self._process, select.POLLIN)
        ending.poll()
        os.close(self._process)
        if not self._its[0]:
            at_once()
        time.sleep(_SECONDS_TO_END_TOO)
        if self._its[0] or any(state[0] == _HAS_REPORTED for state in self._states):
            return
        self.set_state(_HAS_REPORTED)
        who = f"rank {self._rank} of {self._size} (process {self._pid}) on {socket.gethostname()}"
        message = (
            f"{who} ended without an error message: it was killed, or crashed in compiled code. It may "
            "have run out of memory: see dmesg, and the memory limit of the container or job"
        )
        if len(self._states) < self._size:
            message += ". Look on the other nodes too: MPI also ends a rank that was connected to a lost one"
        then(CommunicationError(message))


def _pid_namespace() -> str:
    """The PID namespace of this process: ranks in different containers do not see each other's processes."""
    try:
        return os.readlink("/proc/self/ns/pid")
    except OSError:
        return ""


def has_reported() -> None:
    """Note that this rank has reported why the job ends, so that the others do not."""
    for watch in _WATCHES:
        watch.set_state(_HAS_REPORTED)
