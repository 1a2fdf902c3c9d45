"""Asynchronous server: applies each gradient as soon as it arrives, in the background.

A round begins with the first gradient after ranks have synchronised, and ends when all workers have announced that they
synchronise again.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpctrain.collectives.group import Group
from hpctrain.comm.background import BackgroundTask, Condition
from hpctrain.comm.communicator import Communicator, Request, Steps, wait_for
from hpctrain.compress.compressor import Compressor
from hpctrain.parallel.data.parameter_server.shard_optimizer import ShardOptimizer
from hpctrain.parallel.data.parameter_server.shards import ServerShard
from hpctrain.parallel.data.parameter_server.worker import Header, RequestKind, Tag
from hpctrain.parallel.data.weight_sync.staleness import Staleness


class Server:
    """Holds and updates a part of the weights.

    With `bound` s, a worker only gets weights if the slowest worker is at most s steps behind it (stale synchronous
    parallel, Ho et al. 2013): they then include all updates of other workers, except those of their last s steps.

    Attributes:
        updates_missed: for each update, the number of updates by other workers since its worker pulled the weights.
        clocks_missed: for each update, the number of steps by which the slowest worker was behind when the weights were
            pulled; never more than the bound.
    """

    def __init__(
        self,
        group: Group,
        channel: Communicator,
        workers: Sequence[int],
        shard: ServerShard,
        readers: Sequence[Compressor],
        optimizer: ShardOptimizer,
        bound: float,
    ) -> None:
        """`channel` is used only for these messages, `readers`, one for each bucket, decode payloads, and `bound` may
        be inf.
        """
        self._group = group
        self._channel = channel
        self._workers = workers
        self._shard = shard
        self._readers = readers
        self._optimizer = optimizer
        self._bound = bound
        self._payload_bytes = [
            reader.payload_bytes(weights.size, weights.itemsize) if weights.size else 0
            for reader, weights in zip(readers, shard.weights, strict=True)
        ]
        self.updates_missed = Staleness()
        self.clocks_missed = Staleness()
        self._version = 0
        self._connections: list[WorkerConnection] = []
        self._round: BackgroundTask[None] | None = None

    def open(self) -> None:
        """Start a round; all workers have the weights of the shard."""
        length = len(self._optimizer.rates_and_marks())
        self._version = 0
        self._connections = [
            WorkerConnection(self._channel, worker, length, self._payload_bytes, self._shard.weights)
            for worker in self._workers
        ]
        self._round = self._group.run_in_background("last pushes", self._serve())

    def close(self) -> None:
        """End the round: wait until all workers have left it; raises errors of the background thread."""
        if self._round is not None:
            self._round.wait()

    def check(self) -> None:
        """Raise errors of the background thread."""
        if self._round is not None and self._round.has_ended:
            self._round.wait()

    @property
    def farthest(self) -> int:
        """The clock of the worker with the most steps."""
        return max(connection.clock for connection in self._connections)

    def _serve(self) -> Steps[None]:
        while any(connection.is_open for connection in self._connections):
            yield Condition(self._serve_each)  # each poll also handles the requests that have arrived
        for connection in self._connections:
            yield from connection.under_way

    def _serve_each(self) -> bool:
        """Handle the next request of each worker; returns whether there was any."""
        return sum(self._serve_one(connection) for connection in self._connections if connection.is_open) > 0

    def _serve_one(self, connection: WorkerConnection) -> bool:
        """Returns whether there was a request."""
        request = connection.next_request()
        if request is None:
            return False
        if request.kind == RequestKind.PULL and not self._may_have_weights(connection):
            return False
        self._fulfil(connection, request)
        connection.done(request)
        return True

    def _may_have_weights(self, connection: WorkerConnection) -> bool:
        return connection.clock - self._slowest <= self._bound

    @property
    def _slowest(self) -> int:
        """The slowest worker that still trains; nobody waits for workers that have finished."""
        return min(connection.clock for connection in self._connections if connection.is_open)

    def _fulfil(self, connection: WorkerConnection, request: Header) -> None:
        match request.kind:
            case RequestKind.PUSH:
                self._update(connection, request)
                connection.clock = request.clock
            case RequestKind.SKIP:
                connection.clock = request.clock
            case RequestKind.PULL:
                connection.missed = connection.clock - self._slowest
                connection.answer(self._version, request.version)

    def _update(self, connection: WorkerConnection, request: Header) -> None:
        """Apply one worker's gradient."""
        gradients = self._shard.gradients
        for gradient, payload, reader in zip(gradients, connection.payloads, self._readers, strict=True):
            if payload.size:
                gradient[...] = 0
                reader.add(payload, gradient)
        self._optimizer.step(connection.rates_and_marks.tolist())
        self.updates_missed.add(self._version - request.version)
        self.clocks_missed.add(connection.missed)
        self._version += 1


class WorkerConnection:
    """Handles the requests of one worker in order, without blocking: a worker may be suspended at any time.

    It stores the data being sent or received: a payload for each bucket, and a copy of the weights, which keep
    changing.

    Attributes:
        clock: steps of the worker, as far as known here.
        missed: steps of the slowest worker that the weights it pulled last may lack.
        is_open: whether it may send further requests.
        payloads: of its last push, for each bucket.
        rates_and_marks: of that push; see `ShardOptimizer`.
        under_way: its last answer, until it has been sent.
    """

    def __init__(
        self,
        comm: Communicator,
        worker: int,
        length: int,
        payload_bytes: Sequence[int],
        weights: Sequence[np.ndarray],
    ) -> None:
        """`length`: of `rates_and_marks`. `weights` are those of the server: of each bucket, a 1-D array."""
        self._comm = comm
        self._worker = worker
        self.clock = self.missed = 0
        self.is_open = True
        self.rates_and_marks = np.empty(length)
        self.payloads = [np.empty(num_bytes, np.uint8) for num_bytes in payload_bytes]
        self._weights = weights
        self._copies = [np.empty_like(array) for array in weights]
        self._version = np.empty(1, np.int64)
        self._request = np.empty(3, np.int64)
        self._coming: list[Request] = []
        self.under_way: list[Request] = []
        self._listen()

    def _listen(self) -> None:
        self._head: Header | None = None
        self._coming = [self._comm.irecv(self._request, self._worker, Tag.REQUEST)]

    def next_request(self) -> Header | None:
        """A complete request with its payloads; the next one can be received after `done`."""
        if not self._has_come():
            return None
        if self._head is None:
            self._head = Header(*self._request.tolist())
            if self._head.kind == RequestKind.PUSH:
                payloads = (payload for payload in self.payloads if payload.size)
                arrays: list[np.ndarray] = [self.rates_and_marks, *payloads]
                self._coming = [self._comm.irecv(array, self._worker, Tag.PAYLOAD) for array in arrays]
        return self._head if self._has_come() else None

    def _has_come(self) -> bool:
        while self._coming and self._coming[0].test():
            self._coming.pop(0).wait()
        return not self._coming

    def done(self, request: Header) -> None:
        """The request has been handled."""
        if request.kind == RequestKind.LEAVE:
            self.is_open = False
        else:
            self._listen()

    def answer(self, version: int, version_there: int) -> None:
        """Send the version of the weights, and the weights too if the worker has an older version."""
        # returns immediately: the worker has received the last answer before it sends a request
        wait_for(self.under_way)
        self._version[0] = version
        self.under_way = [self._comm.isend(self._version, self._worker, Tag.ANSWER)]
        if version != version_there:
            for copy, weights in zip(self._copies, self._weights, strict=True):
                if copy.size:
                    copy[...] = weights
                    self.under_way.append(self._comm.isend(copy, self._worker, Tag.WEIGHTS))
