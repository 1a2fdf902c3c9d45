"""Central aggregation: every rank sends its gradients to rank 0, which sums them in rank order.

This is the historical baseline: rank 0 receives (p-1) n bytes per step, so the time grows with the number of ranks.
On N > 1 nodes each sums its gradients first, and rank 0 receives (N-1) n bytes.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np

from hpctrain.arrays.packing import Packing
from hpctrain.arrays.portable import empty
from hpctrain.collectives.calls import STABLE
from hpctrain.collectives.group import Group
from hpctrain.comm.communicator import wait_for
from hpctrain.comm.operation import Op
from hpctrain.job.settings import Parallel
from hpctrain.parallel.checks.raise_together import raise_together
from hpctrain.parallel.data.components import Components, StrategyInputs
from hpctrain.parallel.data.gradient_sync.gradient_sync import PrivateGradientBuffers
from hpctrain.parallel.data.route import Route
from hpctrain.parallel.data.weight_sync.weight_sync import OneModel, PrivateWeights
from hpctrain.parallel.memory import why_not_standard
from hpctrain.parallel.optimizers.divisions import check_central
from hpctrain.parallel.trainable import Notes
from hpctrain.strategies.averaging import (
    CompressionErrors,
)
from hpctrain.strategies.node_sums import NodeSums


class CentralGradients(PrivateGradientBuffers):
    """Implements `GradientSync`: after `finish`, rank 0 has the mean gradients."""

    description = "central (rank 0 updates)"
    way = "to rank 0"
    node_sums: NodeSums | None

    def __init__(self, group: Group, route: Route) -> None:
        super().__init__(group)
        self._route = route
        self.node_sums = NodeSums.of(group)
        self._senders = self.node_sums.senders if self.node_sums else range(group.size)

    def finish(self, notes: Notes) -> None:
        """Gather at rank 0, and add in rank order."""
        self._group.all_reduce(notes, Op.SUM)
        for number, gradient_buffer in enumerate(self._gradient_buffers):
            with self._route.buffer(gradient_buffer, self._places[number]) as buffer:
                if self.node_sums:
                    self.node_sums.average(buffer)
                if self._group.rank in self._senders:
                    with self._group.traffic.timed():
                        self._add_at_root(number, buffer)

    def _add_at_root(self, number: int, buffer: Any) -> None:
        comm = self._group.comm
        if comm.rank:
            wait_for(self._route.exchange(sends=[(buffer, 0)]))
            return
        incoming = empty(buffer, len(buffer))
        for other in self._senders[1:]:
            wait_for(self._route.exchange(receives=[(incoming, other)]))
            buffer += incoming
        Op.MEAN.finish(buffer, len(self._senders))

    def finish_everywhere(self, notes: Notes) -> None:
        """Also broadcast the means, because the training loop may read them on any rank."""
        self.finish(notes)
        for gradient_buffer in self._gradient_buffers:
            self._group.broadcast(gradient_buffer)

    def add_owners(self, number: float) -> float:
        """The number of rank 0, which owns everything; the others have 0."""
        return float(self._group.all_reduce(np.array([number]), Op.SUM, STABLE)[0])


class CompressedCentralGradients(CompressionErrors, CentralGradients):
    """Implements `GradientSync` for central aggregation of compressed gradients."""

    def __init__(self, group: Group, route: Route, settings: Parallel, seed: int) -> None:
        CompressionErrors.__init__(self, settings, seed)
        CentralGradients.__init__(self, group, route)
        self.has_node_state = self.node_sums is not None
        self.description = f"central (rank 0 updates, {settings.compression})"

    def _add_at_root(self, number: int, buffer: Any) -> None:
        feedback = self.feedback(number, buffer, Packing(self._places[number]).places)
        payload = feedback.encode(buffer)
        comm = self._group.comm
        if comm.rank:
            wait_for(self._route.exchange(sends=[(payload, 0)]))
            return
        buffer[...] = 0
        feedback.compressor.add(payload, buffer)
        for other in self._senders[1:]:
            wait_for(self._route.exchange(receives=[(payload, other)]))
            feedback.compressor.add(payload, buffer)
        Op.MEAN.finish(buffer, len(self._senders))


@dataclass(frozen=True)
class RootPartition:
    """Rank 0 owns all weights."""

    rank: int
    is_sharded = False

    @property
    def is_whole(self) -> bool:
        """True on rank 0."""
        return self.rank == 0

    @property
    def has_all_state(self) -> bool:
        """True on rank 0."""
        return self.rank == 0

    def owned(self, length: int, itemsize: int) -> slice:
        """The whole bucket on rank 0, else an empty part."""
        return slice(0, 0 if self.rank else length)


class WeightsFromRoot(PrivateWeights, OneModel):
    """Implements `WeightSync`: only rank 0 updates, and broadcasts each bucket."""

    def __init__(self, group: Group) -> None:
        self._group = group

    def after_step(self) -> None:
        """Broadcast the weights of rank 0."""
        for bucket in self._buckets:
            self._group.broadcast(bucket.weights)


def build_central(inputs: StrategyInputs) -> Components:
    """The components. Raises ModelError for an optimizer that needs its weights on every rank. All ranks."""
    group, settings = inputs.group, inputs.settings
    if why_not_standard(inputs.model, inputs.optimizer):
        without_weights = inputs.optimizer if group.rank else []
        raise_together(group, lambda: check_central(inputs.model, without_weights))
    gradients = (
        CentralGradients(group, inputs.route)
        if settings.compression == "none"
        else CompressedCentralGradients(group, inputs.route, settings, inputs.seed)
    )
    return Components(RootPartition(group.rank), gradients, WeightsFromRoot(group))
