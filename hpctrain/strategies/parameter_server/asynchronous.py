"""Asynchronous and bounded parameter server: a server applies each gradient as soon as it arrives.

    worker 0   compute ─ push ─ pull ─ compute ─ push ─ pull ─ ...        each at its own pace
    server        ...update by 1... update by 0 ... update by 1 ...       each with its whole learning rate

Each update uses the gradient of one worker, for its own part of the batch, so a step has as many updates as workers. A
worker computes with weights that lack recent updates of others; the summary of a run shows how many.

For n bytes of weights and S servers, each worker sends and receives n bytes per step (less if gradients are
compressed), and a server exchanges n / S with each worker. This includes messages to a server on the same rank. In
addition to its weights and optimizer state, a server stores one payload and one copy of its weights for each worker.

Dean et al. 2012, "Large scale distributed deep networks"; Ho et al. 2013, "More effective distributed ML via a stale
synchronous parallel parameter server".
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from hpctrain.collectives.group import Group
from hpctrain.parallel.data.route import Route
from hpctrain.parallel.state import Segment, StateArrays, StateSource
from hpctrain.parallel.trainable import Bucket, Notes
from hpctrain.strategies.parameter_server.server import Server
from hpctrain.strategies.parameter_server.shard_optimizer import shard_optimizer
from hpctrain.strategies.parameter_server.shards import Servers, ServerShard, gather_parts
from hpctrain.strategies.parameter_server.worker import DeviceWorker, PushCodec, Worker
from hpctrain.strategies.replicas import OwnGradients
from hpctrain.strategies.staleness import SampledWeights, StaleWeights, histogram


class PulledWeights(StaleWeights):
    """Implements `WeightSync`: after its step a worker pushes its gradient, and pulls the newest weights.

    When ranks synchronise, a round ends: all gradients have then been applied, and all ranks have the newest weights.
    """

    has_replicas = False
    has_optimizer_state = True

    def __init__(
        self,
        group: Group,
        servers: Servers,
        pushes: PushCodec,
        optimizer: Any,
        bound: float,
        meanwhile: Callable[[], None],
        like: Any = None,
    ) -> None:
        """`bound`: maximum number of steps that a worker may be ahead, or inf; `meanwhile` is called while it waits.

        `like`: an array of the model, if it has a transport. All ranks.
        """
        self.servers = servers
        self.bound = bound
        self.pushes = pushes
        self._group = group
        self._of_job = optimizer
        self._meanwhile = meanwhile
        channel = group.nodes.channel()
        # A rank that computes must serve in a thread, which cannot use the transport.
        self.is_on_device = like is not None and not set(servers.ranks) & set(servers.workers)
        self._route = Route(channel, group.transport(like, "servers") if self.is_on_device else None)
        self._of_all = Route(group.comm, None if like is None else group.transport(like))
        self._server: Server | None = None
        self._worker: Worker | None = None
        self._in_round = False
        self._steps_before = 0  # step at which this round began

    def attach(self, buckets: Sequence[Bucket]) -> None:
        """Create the server and the worker of this rank, if it has these roles."""
        rank = self._group.rank
        super().attach(buckets)
        self._shard = ServerShard(buckets, self.servers, self._route)
        self._sampled = SampledWeights(
            buckets,
            "servers hold them, and the next step would undo it. Make the change on all ranks inside "
            "`with hpctrain.consensus(model):`",
        )
        self._optimizer = shard_optimizer(self._of_job, buckets, self._shard)
        if rank in self.servers.ranks:
            index = self.servers.ranks.index(rank)
            readers = [
                self.pushes.reader(
                    number, index, self._shard.weights[number], self._shard.pieces[number], bucket.places
                )
                for number, bucket in enumerate(buckets)
            ]
            self._server = Server(
                self._group, self._route, self.servers.workers, self._shard, readers, self._optimizer, self.bound
            )
        if rank in self.servers.workers:
            kind = DeviceWorker if self.is_on_device else Worker
            route = Route(self._route.comm, self._route.transport or self._of_all.transport)
            self._worker = kind(route, self.servers, self.pushes, buckets)

    def begin_round(self) -> None:
        """At the first step after ranks have met: all have the same weights."""
        if not self._in_round:
            self._in_round = True
            self._shard.copy_weights_from(self._buckets)
            self._optimizer.begin()
            if self._server:
                self._server.open()
            if self._worker:
                self._worker.begin()
                self._sampled.note()

    def before_step(self) -> None:
        """Raises ModelError if a worker has changed the weights that it pulled."""
        if self._worker:
            self._sampled.check()  # which also waits for the gradients, as `DeviceWorker.push` requires

    def is_ready(self, step: int) -> bool:
        """A rank that only serves follows the worker with the most steps. Steps count from 1."""
        self.begin_round()
        if self._worker or self._server is None:
            return True
        self._server.check()
        return self._steps_before + self._server.farthest >= step

    def after_step(self) -> None:
        """Push gradients and pull weights."""
        if self._server:
            self._server.check()
        if self._worker:
            with self._group.calls.piece("push and pull"):
                self._worker.push(self._optimizer.rates_and_marks())
                self._worker.pull(self._while_waiting)
            self._sampled.note()

    def _while_waiting(self) -> None:
        if self._server:
            self._server.check()  # a failed server does not answer
        self._meanwhile()

    def skip_step(self) -> None:
        """Count the step, so that no worker waits for this update."""
        if self._worker:
            self._worker.skip()

    def _settle(self) -> None:
        """Ends the round, if there is one."""
        if not self._in_round:
            return
        self._in_round = False
        if self._worker:
            self._worker.leave()
        if self._server:
            self._server.close()
            self._steps_before += self._server.farthest
            self._shard.copy_weights_to(self._buckets)
        self._group.comm.idle_barrier()
        for number, bucket in enumerate(self._buckets):
            gather_parts(self._group, self._of_all, self.servers, number, bucket.weights, bucket.places)

    def optimizer_state(self) -> Iterable[Segment]:
        """The state on the servers."""
        return self._optimizer.state()

    def load_optimizer_state(self, source: StateSource) -> None:
        """Loads it into the servers."""
        self._optimizer.load(source)

    def report(self) -> dict[str, Any]:
        """The staleness of updates: in clocks if it is bounded, else in updates; and in the other unit."""
        server = self._server
        mine = {"updates": server.updates_missed.counts, "clocks": server.clocks_missed.counts} if server else {}
        gathered = self._group.comm.gather_objects(mine)
        unit, other = ("clocks", "updates") if math.isfinite(self.bound) else ("updates", "clocks")
        of_unit, of_other = (histogram(its[name] for its in gathered if its) for name in (unit, other))
        return {"staleness": {"unit": unit, **of_unit, f"in_{other}": of_other}}


class PushedGradients(OwnGradients):
    """Implements `GradientSync`: gradients stay on their rank until they are pushed."""

    way = "to the servers"

    def __init__(self, group: Group, weights: PulledWeights) -> None:
        consistency = f"bounded by {weights.bound:g}" if math.isfinite(weights.bound) else "asynchronous"
        super().__init__(group, f"parameter_server ({consistency}, {weights.servers.words})")
        self._weights = weights

    def finish(self, notes: Notes) -> None:
        """From here on, a server on this rank must respond."""
        self._weights.begin_round()
        super().finish(notes)

    def reduced_gradients(self, gradients: Sequence[Any]) -> Sequence[Any]:
        """The complete gradients of this rank: servers use them unchanged."""
        return self._gradient_buffers

    def state(self) -> StateArrays:
        """The compression errors."""
        return self._weights.pushes.state()

    def load_state(self, state: StateArrays) -> None:
        """Restores the compression errors."""
        self._weights.pushes.load_state(state)
