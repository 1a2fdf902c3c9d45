"""Synchronous parameter server: one update per step, with the mean gradient of all workers.

    worker 0 ── gradient of a, b ──┐        ┌── server of a: mean, update ──┐
    worker 1 ── gradient of a, b ──┼────────┤                               ├── weights a, b ──> all ranks
    worker 2 ── gradient of a, b ──┘        └── server of b: mean, update ──┘

This is the same step as with an all-reduce, up to rounding: a server sums gradients in rank order. For W workers, S
servers and n bytes of gradients, each server receives W n / S per step, less its own part if it is also a worker. Then
all ranks gather the parts. On several nodes, each sums its gradients first and gets the weights once: W counts nodes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import numpy as np

from hpctrain.arrays.portable import empty, zeros
from hpctrain.collectives.calls import STABLE
from hpctrain.collectives.device.transport import Message
from hpctrain.collectives.group import Group
from hpctrain.comm.communicator import Request, wait_for
from hpctrain.comm.operation import Op
from hpctrain.comm.solo import CompletedRequest
from hpctrain.job.settings import Parallel
from hpctrain.parallel.data.gradient_sync.gradient_sync import PrivateGradientBuffers
from hpctrain.parallel.data.route import Route
from hpctrain.parallel.data.weight_sync.weight_sync import OneModel, PrivateWeights
from hpctrain.parallel.state import Segment, StateSource
from hpctrain.parallel.trainable import NUM_AGREEMENT_NOTES, Bucket, Notes, Places
from hpctrain.strategies.node_sums import NodeSums
from hpctrain.strategies.parameter_server.shard_optimizer import shard_optimizer
from hpctrain.strategies.parameter_server.shards import (
    Servers,
    ServerShard,
    gather_parts,
    joined,
    num_elements,
    scatter,
)
from hpctrain.strategies.parameter_server.worker import PushCodec


class GradientsToServers(PushCodec, PrivateGradientBuffers):
    """Implements `GradientSync`: after `finish`, each server has the mean of its part, in its own gradient buffers."""

    way = "to the servers"

    def __init__(self, group: Group, route: Route, servers: Servers, settings: Parallel, seed: int) -> None:
        PushCodec.__init__(self, settings, seed)
        PrivateGradientBuffers.__init__(self, group)
        self._route = route
        self._servers = servers
        self.node_sums: NodeSums | None = NodeSums.of(group, len(servers.workers))
        self.has_node_state = self.node_sums is not None and settings.compression != "none"
        self._senders: Sequence[int] = self.node_sums.senders if self.node_sums else servers.workers
        self.description = f"parameter_server (synchronous, {servers.words})"

    def finish(self, notes: Notes) -> None:
        """Notes on the model come only from workers; those on options from all ranks."""
        if self._group.rank not in self._servers.workers:
            notes[:-NUM_AGREEMENT_NOTES] = 0
        self._group.all_reduce(notes, Op.SUM)
        for number, (gradient_buffer, places) in enumerate(zip(self._gradient_buffers, self._places, strict=True)):
            with self._route.buffer(gradient_buffer) as buffer:
                if self.node_sums:
                    self.node_sums.average(buffer)
                with self._group.traffic.timed():
                    self._average(number, buffer, places)

    def _average(self, number: int, buffer: Any, places: Places) -> None:
        """Send the part of each other server; if this rank is a server, add the received parts in rank order."""
        rank, servers = self._group.rank, self._servers
        parts = servers.parts(number, len(buffer), places)
        outgoing: dict[int, Any] = {}
        departures: list[Request] = []
        for index, (server, pieces) in enumerate(zip(servers.ranks, parts, strict=True)):
            if pieces and rank in self._senders:
                outgoing[server] = self.pack(number, index, joined(buffer, pieces), pieces, places)
                if server != rank and not self._route.transport:
                    departures += self._route.exchange([(outgoing[server], server)])
        sends = [(payload, server) for server, payload in outgoing.items()]
        if self._route.transport and self._settings.compression != "none" and len(self._senders) < self._group.size:
            self.last_step = int(self._group.broadcast(np.array([self.last_step]), servers.workers[0])[0])
        if rank in servers.ranks and (pieces := parts[servers.ranks.index(rank)]):
            total = zeros(buffer, num_elements(pieces))
            reader = self.reader(number, servers.ranks.index(rank), total, pieces, places)
            reader.last_step = self.last_step
            num_bytes = reader.payload_bytes(len(total), total.itemsize)
            spare = [empty(buffer, num_bytes, "uint8") for _ in servers.ranks]
            arriving = (
                self._in_rounds(sends, spare) if self._route.transport else self._payloads(outgoing.get(rank), spare)
            )
            for payload in arriving:
                reader.add(payload, total)
            total /= len(self._senders)
            scatter(total, buffer, pieces)
        elif self._route.transport:
            departures = self._route.exchange(sends)
        wait_for(departures)

    def _in_rounds(self, sends: Sequence[Message], spare: Sequence[Any]) -> Iterator[Any]:
        """`_payloads` for a transport, on which messages that cross must be started together.

        In each round the same workers send to all servers, so no two ranks wait for each other.
        """
        for first in range(0, len(self._senders), len(spare)):
            senders = self._senders[first : first + len(spare)]
            receives = [*zip(spare, senders, strict=False)]
            wait_for(self._route.exchange(sends if self._group.rank in senders else (), receives))
            yield from spare[: len(senders)]

    def _payloads(self, own: Any, spare: Sequence[Any]) -> Iterator[Any]:
        """Those of all workers, in rank order; `own` is that of this rank. Each is overwritten later.

        As many arrive at a time as there are servers: one at a time, all servers would wait for the same worker.
        """
        comm, workers, num_spare = self._group.comm, self._senders, len(spare)

        def start(place: int) -> Request:
            worker = workers[place]
            return CompletedRequest() if worker == comm.rank else comm.irecv(spare[place % num_spare], worker)

        arrivals = [start(place) for place in range(len(workers))[:num_spare]]
        for place, worker in enumerate(workers):
            arrivals[place % num_spare].wait()
            yield own if worker == comm.rank else spare[place % num_spare]
            if place + num_spare < len(workers):
                arrivals[place % num_spare] = start(place + num_spare)

    def finish_everywhere(self, notes: Notes) -> None:
        """All ranks gather the means, because the training loop may read them on any rank."""
        self.finish(notes)
        for number, gradient_buffer in enumerate(self._gradient_buffers):
            gather_parts(
                self._group, self._route, self._servers, number, gradient_buffer, self._places[number], self.node_sums
            )

    def reduced_gradients(self, gradients: Sequence[Any]) -> Sequence[Any]:
        """The part of this server, in its gradient buffers."""
        rank = self._group.rank
        return [
            gradient_buffer[piece]
            for number, gradient_buffer in enumerate(self._gradient_buffers)
            for piece in self._servers.part_of(rank, number, len(gradient_buffer), self._places[number])
        ]

    def add_owners(self, number: float) -> float:
        """The sum over servers; other ranks own nothing."""
        return float(self._group.all_reduce(np.array([number]), Op.SUM, STABLE)[0])


class WeightsFromServers(PrivateWeights, OneModel):
    """Implements `WeightSync`: servers update their parts, and all ranks gather them."""

    has_optimizer_state = True

    def __init__(self, group: Group, route: Route, servers: Servers, optimizer: Any) -> None:
        """`optimizer` is that of the job: servers use its class, options and learning rates."""
        self._group = group
        self._route = route
        self._servers = servers
        self._of_job = optimizer
        self._nodes = NodeSums.of(group)

    def attach(self, buckets: Sequence[Bucket]) -> None:
        """Each server creates its optimizer; that of other ranks is empty."""
        super().attach(buckets)
        self._shard = ServerShard(buckets, self._servers, self._route)
        self._optimizer = shard_optimizer(self._of_job, buckets, self._shard)

    def before_step(self) -> None:
        """Does nothing: no other rank reads these weights."""
        self._optimizer.begin()

    def after_step(self) -> None:
        """Update the weights, and gather them on all ranks."""
        self._shard.copy_weights_from(self._buckets)
        self._shard.copy_gradients_from(self._buckets)
        self._optimizer.step(self._optimizer.rates_and_marks().tolist())
        self._shard.copy_weights_to(self._buckets)
        for number, bucket in enumerate(self._buckets):
            gather_parts(self._group, self._route, self._servers, number, bucket.weights, bucket.places, self._nodes)

    def optimizer_state(self) -> Iterable[Segment]:
        """The state on the servers."""
        return self._optimizer.state()

    def load_optimizer_state(self, source: StateSource) -> None:
        """Loads it into the servers."""
        self._optimizer.load(source)
