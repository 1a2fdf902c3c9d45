"""`OverlappedRoute`: sends the messages of a strategy while the next step computes."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

from hpctrain.arrays.side_stream import SideStream
from hpctrain.collectives.group import Group
from hpctrain.comm.communicator import Request, Steps, run
from hpctrain.comm.solo import CompletedRequest
from hpctrain.parallel.data.route import Route


class OverlappedRoute(Route):
    """A route for work that runs during the next step: in the background thread, or on a second stream."""

    def __init__(self, group: Group, like: Any = None) -> None:
        """`like`: an array of the model, if it has a transport. All ranks."""
        # On the group's own transport, each collective of the next step would queue behind this work.
        super().__init__(group.nodes.channel(), None if like is None else group.transport(like, "overlap"))
        self._group = group
        self._stream = SideStream(like) if self.transport else None
        self._task: Request = CompletedRequest()

    def start(self, name: str, steps: Steps[None]) -> None:
        """Start an algorithm. Its arrays must be kept, and not used, until `wait`."""
        if self._stream is None:
            self._task = self._group.run_in_background(name, steps)
            return
        traffic = self._group.traffic
        timed, traffic.device_wait = traffic.device_wait, nullcontext  # the step loses no time in these waits
        try:
            with self._stream.fork():
                run(steps)
        finally:
            traffic.device_wait = timed

    def wait(self) -> None:
        """Afterwards the results of the last algorithm may be used."""
        self._task.wait()
        if self._stream is not None:
            with self._group.traffic.device_wait():
                self._stream.join()
