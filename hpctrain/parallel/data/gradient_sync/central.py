"""Central aggregation: every rank sends its gradients to rank 0, which sums them in rank order.

This is the historical baseline: rank 0 receives (p-1) n bytes per step, so the time grows with the number of ranks.
"""

from __future__ import annotations

import numpy as np

from hpctrain.arrays.library import host_buffer
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.job.settings import Parallel
from hpctrain.parallel.data.averaging import CompressionErrors
from hpctrain.parallel.data.gradient_sync.gradient_sync import PrivateGradientBuffers
from hpctrain.parallel.trainable import Notes


class CentralGradients(PrivateGradientBuffers):
    """Implements `GradientSync`: after `finish`, rank 0 has the mean gradients; the others still have their own."""

    description = "central (rank 0 updates)"

    def finish(self, notes: Notes) -> None:
        """Gather at rank 0, and add in rank order."""
        self._group.all_reduce(notes, Op.SUM)
        for number, gradient_buffer in enumerate(self._gradient_buffers):
            with self._group.traffic.timed(), host_buffer(gradient_buffer) as buffer:
                self._add_at_root(number, buffer)

    def _add_at_root(self, number: int, buffer: np.ndarray) -> None:
        comm = self._group.comm
        if comm.rank:
            comm.send(buffer, 0)
            return
        incoming = np.empty_like(buffer)
        for other in range(1, comm.size):
            comm.recv(incoming, other)
            Op.MEAN.combine(buffer, incoming)
        Op.MEAN.finish(buffer, comm.size)

    def finish_everywhere(self, notes: Notes) -> None:
        """Also broadcast the means, because the training loop may read them on any rank."""
        self.finish(notes)
        for gradient_buffer in self._gradient_buffers:
            self._group.broadcast(gradient_buffer)

    def add_owners(self, number: float) -> float:
        """The number of rank 0, which owns everything; the others have 0."""
        return sum(self._group.comm.gather_objects(number))


class CompressedCentralGradients(CompressionErrors, CentralGradients):
    """Implements `GradientSync` for central aggregation of compressed gradients."""

    def __init__(self, group: Group, settings: Parallel, seed: int) -> None:
        CompressionErrors.__init__(self, settings, seed)
        CentralGradients.__init__(self, group)
        self.description = f"central (rank 0 updates, {settings.compression})"

    def _add_at_root(self, number: int, buffer: np.ndarray) -> None:
        feedback = self.feedback(number, buffer, self._places[number])
        payload = feedback.encode(buffer)
        comm = self._group.comm
        if comm.rank:
            comm.send(payload, 0)
            return
        buffer[...] = 0
        feedback.compressor.add(payload, buffer)
        for other in range(1, comm.size):
            comm.recv(payload, other)
            feedback.compressor.add(payload, buffer)
        Op.MEAN.finish(buffer, comm.size)
