"""`RollCall`: finds out whether all ranks have come to open the run, without hanging if some do not come.

In a parameter server only rank 0 calls `optimizer.step()`, while the others wait for its weights. So a rank may give up
waiting. All ranks must then get the same answer, also those that come later, which takes a two-phase commit:

    each rank: "I am here"  ->  rank 0: "all are here"  ->  each rank: "I still wait"  ->  rank 0: "all still wait"

A rank that gives up sends its "no" at once, and needs no further message.
"""

from __future__ import annotations

import time
from math import inf

import numpy as np

from hpctrain.comm.communicator import Communicator, Request

_ARRIVAL, _DECISION = 0, 1  # the tags of the two phases
_LOOK_SECONDS = 0.002


class RollCall:
    """All ranks make it together. Each attends and closes it once."""

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm.split(0, comm.rank)
        self._peers = range(1, comm.size) if comm.rank == 0 else range(1)
        self._requests: list[Request] = []
        self._is_complete: bool | None = None

    def attend(self, seconds: float = inf) -> bool:
        """Wait so long for the others; returns whether all have come. A further call only repeats the answer."""
        if self._is_complete is None:
            deadline = time.monotonic() + seconds
            self._is_complete = self._lead(deadline) if self._comm.rank == 0 else self._follow(deadline)
        return self._is_complete

    def close(self) -> None:
        """Complete all messages. It waits until all ranks have attended."""
        for request in self._requests:
            request.wait()
        self._comm.close()

    def _lead(self, deadline: float) -> bool:
        are_here = self._receive(_ARRIVAL, deadline)
        self._send(_ARRIVAL, are_here)
        do_wait = self._receive(_DECISION, inf if are_here else -inf)
        self._send(_DECISION, are_here and do_wait)
        return are_here and do_wait

    def _follow(self, deadline: float) -> bool:
        self._send(_ARRIVAL, True)
        are_here = self._receive(_ARRIVAL, deadline)
        self._send(_DECISION, are_here)
        do_wait = self._receive(_DECISION, inf if are_here else -inf)
        return are_here and do_wait

    def _send(self, tag: int, is_yes: bool) -> None:
        self._requests += [self._comm.isend(np.array([is_yes], np.uint8), peer, tag) for peer in self._peers]

    def _receive(self, tag: int, deadline: float) -> bool:
        """Whether all peers have said yes by the deadline."""
        answers = [np.zeros(1, np.uint8) for _ in self._peers]
        requests = [self._comm.irecv(answer, peer, tag) for answer, peer in zip(answers, self._peers, strict=True)]
        self._requests += requests
        for request in requests:
            while not request.test():
                if time.monotonic() > deadline:
                    return False
                time.sleep(_LOOK_SECONDS)
        return all(answer[0] for answer in answers)
