"""Worker of a parameter server: pushes gradients to all servers, possibly compressed, and pulls their weights.

Protocol of asynchronous workers:

    worker                                      server
    PUSH, clock, version    (REQUEST)    ->
    rates and marks, payload of each bucket (PAYLOAD) ->    updates its weights: they have the next version
    PULL, clock, version    (REQUEST)    ->
                                         <-     version (ANSWER)
                                         <-     weights of each bucket (WEIGHTS), if the worker has an older version
    SKIP, clock             (REQUEST)    ->     the worker has made no update in this step
    LEAVE                   (REQUEST)    ->     no further requests before ranks meet

The clock of a worker is the number of steps that it has made since ranks synchronised; the version is that of its
weights. Buckets of which a server holds nothing are left out. Messages of one kind arrive in the order in which they
were sent.

With a transport, payloads and weights go from device to device, and all else over MPI:

    PUSH, rates and marks, last step     ->
                                         <-     version (ANSWER); then both queue the transfer of the payloads
    PULL                                 ->
                                         <-     version (ANSWER), as soon as the bound allows
    FETCH, if that version is newer      ->
                                         <-     version (ANSWER); then both queue the transfer of the weights

A worker asks for one transfer at a time. So every rank queues its transfers in the order in time of their answers, and
no ranks can wait for each other in a circle.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from enum import IntEnum
from math import prod
from typing import Any, NamedTuple

import numpy as np

from hpctrain.arrays.library import host_buffer, on_host
from hpctrain.arrays.portable import empty, reinterpret
from hpctrain.comm.backoff import Backoff
from hpctrain.comm.communicator import Request, wait_for
from hpctrain.compress.compressor import Compressor
from hpctrain.job.settings import Parallel
from hpctrain.parallel.data.route import Route
from hpctrain.parallel.trainable import Bucket, Places
from hpctrain.strategies.averaging import CompressionErrors, compressor_of
from hpctrain.strategies.parameter_server.shards import Pieces, Servers, joined, num_elements, scatter, within

_LONGEST_SLEEP = 5e-4  # seconds after which an answer is noticed at the latest


class RequestKind(IntEnum):
    """Kinds of requests."""

    PUSH = 0
    PULL = 1
    SKIP = 2
    LEAVE = 3
    FETCH = 4


class Header(NamedTuple):
    """The first part of a message to a server: three numbers, int64."""

    kind: int
    clock: int = 0
    version: int = 0

    def array(self) -> np.ndarray:
        """The header as a message: (3,) int64."""
        return np.array(self, np.int64)


class Tag(IntEnum):
    """Message tags."""

    REQUEST = 0
    PAYLOAD = 1
    ANSWER = 2
    WEIGHTS = 3


class PushCodec(CompressionErrors):
    """Compresses parts of gradients into payloads, and decodes them. Made with the same arguments on all ranks.

    Each part is compressed separately, with its own error. The complete rows of a matrix in a part are treated as a
    matrix.

    Attributes:
        last_step: that of the `Compressor` of the last payload.
    """

    def __init__(self, settings: Parallel, seed: int) -> None:
        super().__init__(settings, seed)
        self.last_step = 0
        self._readers: dict[int, Compressor] = {}

    def pack(self, bucket: int, server: int, part: Any, pieces: Pieces, places: Places) -> Any:
        """The payload of a 1-D `part`, 1-D uint8, for the `server`-th server. It may be a view of `part`."""
        if self._settings.compression == "none":
            return reinterpret(part, "uint8")
        feedback = self.feedback(self._number(bucket, server), part, list(rows_in(places, pieces)))
        payload = feedback.encode(part)
        self.last_step = feedback.compressor.last_step
        return payload

    def reader(self, bucket: int, server: int, part: Any, pieces: Pieces, places: Places) -> Compressor:
        """A function that adds such payloads to 1-D arrays with length and dtype of `part`."""
        number = self._number(bucket, server)
        if number not in self._readers:
            self._readers[number] = compressor_of(self._settings, self._seed, number, part, [*rows_in(places, pieces)])
        return self._readers[number]

    def _number(self, bucket: int, server: int) -> int:
        return bucket * self._settings.num_servers + server


def rows_in(places: Places, pieces: Pieces) -> Iterator[tuple[int, tuple[int, int]]]:
    """Position and shape of the complete rows of each matrix in a part; a matrix may be in several pieces."""
    for start, shape in places:
        columns = prod(shape[1:])
        if len(shape) < 2 or not columns:
            continue
        for offset, found in within(pieces, start, start + prod(shape)):
            skipped = -(found.start - start) % columns
            rows = (found.stop - found.start - skipped) // columns
            if rows > 0:
                yield offset + skipped, (rows, columns)


class Worker:
    """A rank that computes. Its gradient buffers and weights are private, of any library."""

    def __init__(self, route: Route, servers: Servers, pushes: PushCodec, buckets: Sequence[Bucket]) -> None:
        """`route.comm` is used only for these messages. With a transport, the device compresses."""
        self._route = route
        self._comm = route.comm
        self._servers = servers.ranks
        self._pushes = pushes
        self._buckets = buckets
        parts = [servers.parts(number, len(bucket.weights), bucket.places) for number, bucket in enumerate(buckets)]
        # pieces of each server and bucket
        self._pieces: list[list[Pieces]] = [list(its) for its in zip(*parts, strict=True)]
        self._departures: list[Request] = []
        self.begin()

    def begin(self) -> None:
        """Start a round: this rank has the weights of all servers."""
        self._clock = 0
        self._versions = [0] * len(self._servers)

    def push(self, rates_and_marks: np.ndarray) -> None:
        """Send the contents of the gradient buffers, which must not change before `pull`; see `ShardOptimizer`."""
        self._clock += 1
        for index, server in enumerate(self._servers):
            self._ask(index, RequestKind.PUSH)
            self._send(rates_and_marks, server, Tag.PAYLOAD)
        for index, payload in self._payloads():
            self._send(on_host(payload), self._servers[index], Tag.PAYLOAD)

    def _payloads(self) -> Iterator[tuple[int, Any]]:
        """Those of each bucket, with the index of their server."""
        for number, bucket in enumerate(self._buckets):
            buffer = self._route.read(bucket.gradient_buffer)
            for index, parts in enumerate(self._pieces):
                if pieces := parts[number]:
                    yield index, self._pushes.pack(number, index, joined(buffer, pieces), pieces, bucket.places)

    def pull(self, meanwhile: Callable[[], None]) -> None:
        """Get the weights of the servers as soon as the bound allows; `meanwhile` is called regularly."""
        answers = [np.empty(1, np.int64) for _ in self._servers]
        arrivals = []
        for index, server in enumerate(self._servers):
            self._ask(index, RequestKind.PULL)
            arrivals.append(self._comm.irecv(answers[index], server, Tag.ANSWER))
        self._wait(arrivals, meanwhile)
        renewed = [index for index, answer in enumerate(answers) if answer[0] != self._versions[index]]
        self._versions = [int(answer[0]) for answer in answers]
        if renewed:
            self._renew(renewed, meanwhile)
        self._wait(self._departures, meanwhile)
        self._departures.clear()

    def _renew(self, servers: Sequence[int], meanwhile: Callable[[], None]) -> None:
        """Receive the weights of the servers with these indices."""
        for number, bucket in enumerate(self._buckets):
            with host_buffer(bucket.weights) as buffer:
                self._take(number, buffer, servers, meanwhile)

    def _take(self, number: int, buffer: np.ndarray, servers: Sequence[int], meanwhile: Callable[[], None]) -> None:
        parts = [(index, self._pieces[index][number]) for index in servers if self._pieces[index][number]]
        values = [np.empty(num_elements(pieces), buffer.dtype) for _, pieces in parts]
        arrivals = [
            self._comm.irecv(array, self._servers[index], Tag.WEIGHTS)
            for array, (index, _) in zip(values, parts, strict=True)
        ]
        self._wait(arrivals, meanwhile)
        for array, (_, pieces) in zip(values, parts, strict=True):
            scatter(array, buffer, pieces)

    def skip(self) -> None:
        """A step without an update."""
        self._clock += 1
        self._send_to_all(RequestKind.SKIP)

    def leave(self) -> None:
        """End the round."""
        self._send_to_all(RequestKind.LEAVE)

    def _send_to_all(self, kind: RequestKind) -> None:
        for index in range(len(self._servers)):
            self._ask(index, kind)

    def _ask(self, index: int, kind: RequestKind) -> None:
        self._send(Header(kind, self._clock, self._versions[index]).array(), self._servers[index], Tag.REQUEST)

    def _send(self, array: np.ndarray, server: int, tag: Tag) -> None:
        self._departures.append(self._comm.isend(array, server, tag))

    def _wait(self, transfers: Sequence[Request], meanwhile: Callable[[], None]) -> None:
        backoff = Backoff(seconds_to_yield=0.0, longest_sleep=_LONGEST_SLEEP)
        for transfer in transfers:
            while not transfer.test():
                backoff.pause()
                meanwhile()
            transfer.wait()


class DeviceWorker(Worker):
    """A worker whose payloads and weights go by the transport of its route."""

    def push(self, rates_and_marks: np.ndarray) -> None:
        """The device must have completed the gradients: a server's stream would wait for them, and so all workers."""
        self._clock += 1
        payloads = [*self._payloads()]
        for index, server in enumerate(self._servers):
            self._ask(index, RequestKind.PUSH)
            self._send(np.append(rates_and_marks, self._pushes.last_step), server, Tag.PAYLOAD)
            self._await_turn(server)
            wait_for(self._route.exchange([(payload, server) for place, payload in payloads if place == index]))

    def _renew(self, servers: Sequence[int], meanwhile: Callable[[], None]) -> None:
        for index in servers:
            server, parts = self._servers[index], [*zip(self._buckets, self._pieces[index], strict=True)]
            values = [empty(self._route.read(bucket.weights[:0]), num_elements(pieces)) for bucket, pieces in parts]
            self._ask(index, RequestKind.FETCH)
            self._versions[index] = self._await_turn(server)
            wait_for(self._route.exchange(receives=[(array, server) for array in values]))
            for array, (bucket, pieces) in zip(values, parts, strict=True):
                scatter(array, bucket.weights, pieces)

    def _await_turn(self, server: int) -> int:
        """The version in its answer. This rank joins no meeting meanwhile: the server may be inside the transfer."""
        version = np.empty(1, np.int64)
        self._comm.recv(version, server, Tag.ANSWER)
        return int(version[0])
