"""Asynchronous server: applies each gradient as soon as it arrives, in the background.

A round begins with the first gradient after ranks have synchronised, and ends when all workers have announced that they
synchronise again.

Two threads must not use NCCL on one GPU at the same time, and the loop may use it. So with a transport the server has
no thread: it works whenever its rank waits.
"""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from hpctrain.arrays.portable import empty
from hpctrain.collectives.group import Group
from hpctrain.comm.background import BackgroundTask, Condition
from hpctrain.comm.backoff import WHILE_WAITING
from hpctrain.comm.communicator import Request, Steps, wait_for
from hpctrain.compress.compressor import Compressor
from hpctrain.parallel.data.route import Route
from hpctrain.strategies.parameter_server.shard_optimizer import ShardOptimizer
from hpctrain.strategies.parameter_server.shards import ServerShard
from hpctrain.strategies.parameter_server.worker import Header, RequestKind, Tag
from hpctrain.strategies.staleness import Staleness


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
        route: Route,
        workers: Sequence[int],
        shard: ServerShard,
        readers: Sequence[Compressor],
        optimizer: ShardOptimizer,
        bound: float,
    ) -> None:
        """`route` is only for these messages, `readers` decode the payloads of each bucket, and `bound` may be inf."""
        self._group = group
        self._route = route
        self._workers = workers
        self._shard = shard
        self._readers = readers
        self._optimizer = optimizer
        self._bound = bound
        self._payload_bytes = [
            reader.payload_bytes(len(weights), weights.itemsize) if len(weights) else 0
            for reader, weights in zip(readers, shard.weights, strict=True)
        ]
        self.updates_missed = Staleness()
        self.clocks_missed = Staleness()
        self._version = 0
        self._connections: list[WorkerConnection] = []
        self._round: BackgroundTask[None] | None = None
        self._thread = threading.current_thread()  # that of the loop; on a GPU, autograd's own opens a round

    def open(self) -> None:
        """Start a round; all workers have the weights of the shard."""
        length = len(self._optimizer.rates_and_marks())
        self._version = 0
        kind = DeviceConnection if self._route.transport else HostConnection
        self._connections = [
            kind(self._route, worker, length, self._payload_bytes, self._shard.weights) for worker in self._workers
        ]
        if self._route.transport:
            self._round = BackgroundTask(self._serve(), partial(self._group.calls.piece, "last pushes"))
            WHILE_WAITING.append(self._serve_in_wait)
        else:
            self._round = self._group.run_in_background("last pushes", self._serve())

    def close(self) -> None:
        """End the round: wait until all workers have left it; raises errors of the background thread."""
        if self._serve_in_wait in WHILE_WAITING:
            WHILE_WAITING.remove(self._serve_in_wait)
        if self._round is not None:
            self._round.wait()

    def check(self) -> None:
        """Raise errors of the background thread; without one, serve the requests that have arrived."""
        if self._round is not None and self._route.transport:
            self._thread = threading.current_thread()
            self._round.test()
        if self._round is not None and self._round.has_ended:
            self._round.wait()

    @property
    def farthest(self) -> int:
        """The clock of the worker with the most steps."""
        return max(connection.clock for connection in self._connections)

    def _serve_in_wait(self) -> bool:
        """Returns whether there was a request. Raises errors, because workers would never end this wait."""
        if self._round is None or threading.current_thread() is not self._thread or not self._round.advance():
            return False
        if self._round.has_ended:
            self.close()
        return True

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
                connection.answer(self._version, request)
            case RequestKind.FETCH:
                connection.answer(self._version, request)

    def _update(self, connection: WorkerConnection, request: Header) -> None:
        """Apply one worker's gradient."""
        gradients, push = self._shard.gradients, connection.take_push(self._version)
        for gradient, payload, reader in zip(gradients, push.payloads, self._readers, strict=True):
            if len(payload):
                gradient[...] = 0
                reader.last_step = push.last_step
                reader.add(payload, gradient)
        self._optimizer.step(push.rates_and_marks)
        self.updates_missed.add(self._version - request.version)
        self.clocks_missed.add(connection.missed)
        self._version += 1


class Push(NamedTuple):
    """A payload for each bucket, the inputs of `ShardOptimizer.step`, and `Compressor.last_step` on a device."""

    payloads: Sequence[Any]
    rates_and_marks: list[float]
    last_step: int = 0


class WorkerConnection(ABC):
    """Handles the requests of one worker in order.

    Attributes:
        clock: steps of the worker, as far as known here.
        missed: steps of the slowest worker that the weights it pulled last may lack.
        is_open: whether it may send further requests.
        under_way: its last answer, until it has been sent.
    """

    def __init__(self, route: Route, worker: int, weights: Sequence[Any], pushed: Sequence[np.ndarray]) -> None:
        """`weights`: the server's, of each bucket. `pushed` receive the messages that follow the header of a push."""
        self._route, self._comm = route, route.comm
        self._worker = worker
        self.clock = self.missed = 0
        self.is_open = True
        self._weights = weights
        self._pushed = pushed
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
                self._coming = [
                    self._comm.irecv(array, self._worker, Tag.PAYLOAD) for array in self._pushed if array.size
                ]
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

    @abstractmethod
    def take_push(self, version: int) -> Push:
        """The contents of the current request, a push."""

    @abstractmethod
    def answer(self, version: int, request: Header) -> None:
        """Answer a request for the weights, which have this version."""


class HostConnection(WorkerConnection):
    """Over MPI, without blocking: a worker may be suspended at any time.

    It stores a payload for each bucket, and a copy of the weights, which keep changing while they are sent.
    """

    def __init__(
        self, route: Route, worker: int, length: int, payload_bytes: Sequence[int], weights: Sequence[Any]
    ) -> None:
        """`length`: of the rates and marks."""
        payloads = [np.empty(num_bytes, np.uint8) for num_bytes in payload_bytes]
        super().__init__(route, worker, weights, [np.empty(length), *payloads])
        self._copies = [np.empty_like(array) for array in weights]

    def take_push(self, version: int) -> Push:
        """It has arrived."""
        return Push(self._pushed[1:], self._pushed[0].tolist())

    def answer(self, version: int, request: Header) -> None:
        """Send the version of the weights, and the weights too if the worker has an older version."""
        # returns immediately: the worker has received the last answer before it sends a request
        wait_for(self.under_way)
        self._version[0] = version
        self.under_way = [self._comm.isend(self._version, self._worker, Tag.ANSWER)]
        if version != request.version:
            for copy, weights in zip(self._copies, self._weights, strict=True):
                if copy.size:
                    copy[...] = weights
                    self.under_way.append(self._comm.isend(copy, self._worker, Tag.WEIGHTS))


class DeviceConnection(WorkerConnection):
    """By a transport. The stream makes transfers and updates in turn, so nothing is stored for a worker."""

    def __init__(
        self, route: Route, worker: int, length: int, payload_bytes: Sequence[int], weights: Sequence[Any]
    ) -> None:
        """`length`: of the rates and marks."""
        super().__init__(route, worker, weights, [np.empty(length + 1)])
        self._payload_bytes = payload_bytes

    def take_push(self, version: int) -> Push:
        """Tells the worker to send its payloads."""
        payloads = [empty(self._weights[0], num_bytes, "uint8") for num_bytes in self._payload_bytes]
        self._tell(version)
        wait_for(self._route.exchange(receives=[(payload, self._worker) for payload in payloads]))
        *rates_and_marks, last_step = self._pushed[0].tolist()
        return Push(payloads, rates_and_marks, int(last_step))

    def answer(self, version: int, request: Header) -> None:
        """Weights only follow a fetch: after a pull, the worker may be waiting for something else."""
        self._tell(version)
        if request.kind == RequestKind.FETCH:
            wait_for(self._route.exchange([(weights, self._worker) for weights in self._weights]))

    def _tell(self, version: int) -> None:
        """Completes the message, because a host that waits for its GPU sends nothing."""
        self._version[0] = version
        self._comm.send(self._version, self._worker, Tag.ANSWER)
