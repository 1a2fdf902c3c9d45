"""`StepSums`: how the ranks of a job learn a step's metrics and votes, and whether its gradient is finite.

On hundreds of ranks each blocking collective waits for the slowest. Plain replicas therefore add these numbers to the
all-reduce that precedes their gradients anyway. Other plans need one of their own, since no node has the whole mean.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from hpctrain.arrays.host_transfers import as_scalar, read_scalars
from hpctrain.arrays.library import gpu_arrays_of, namespace_of
from hpctrain.assembly.step import StepPasses
from hpctrain.comm.operation import Op
from hpctrain.parallel.gradient_norm import Number, on_device
from hpctrain.parallel.metric_sums import MetricSums
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.run.votes import AgreedVotes, Votes, agree


class StepSums:
    """Those of the current batch of `step`. `wants_end` is asked after its passes.

    Attributes:
        votes: of this rank, from before the passes.
    """

    def __init__(self, step: StepPasses, synchronizer: Synchronizer, wants_end: Callable[[], bool]) -> None:
        self._step, self._wants_end, self.votes = step, wants_end, Votes()
        self._plan = plan = synchronizer.plan
        self._is_private = synchronizer.privacy is not None
        # Reading the loss before the gradients are sent would be a second wait for the GPU. So the GPUs sum it.
        self._of_gpus: list[float] = []
        self._transport = None
        if plan.transport and plan.carries_sums and gpu_arrays_of(plan.device_array) and not self._is_private:
            self._transport = plan.transport

    def local(self) -> np.ndarray:
        """This rank's numbers for `Synchronizer.carrying`."""
        return np.concatenate([self._on_host().array(), self._votes().array()])

    def read(self, *others: Number) -> list[float]:
        """Wait once for the device, and return these scalars. All ranks, after the average."""
        if self._transport is None:
            return self._step.read(*others)
        with on_device(self._plan):
            totals = self._on_gpu()
            self._transport.all_reduce(totals, Op.SUM).wait()
        numbers = read_scalars([*others, *totals])
        self._of_gpus = numbers[len(others) :]
        return numbers[: len(others)]

    def agree(self, carried: np.ndarray | None, gradient: float, flags: Sequence[bool]) -> AgreedVotes:
        """`carried`: the sum of `local`, if the average has made it, without `flags`. All ranks, after `read`."""
        if carried is None:
            return agree(self._plan.execution_mode, self._on_host(), self._votes(), gradient, flags)
        names = self._step.names
        if self._transport:
            carried[: len(names)] += self._of_gpus
        sums = MetricSums.zero(names).with_totals(carried[: -Votes.LENGTH])
        return AgreedVotes(sums, Votes.of(carried[-Votes.LENGTH :]), self._plan.gradient_sync.add_owners(gradient))

    def _votes(self) -> Votes:
        return Votes(self.votes.stop, self.votes.save, True) if self._wants_end() else self.votes

    def _on_host(self) -> MetricSums:
        if self._is_private:  # they would reveal samples
            return MetricSums.zero(self._step.names)
        return self._step.sums(reads_gpu=self._transport is None)

    def _on_gpu(self) -> Any:
        """The sums of the metrics that `_on_host` has left out, as float64."""
        like = self._plan.device_array
        xp, length = namespace_of(like), len(self._step.names)
        totals = like.new_zeros(length, dtype=xp.float64) if hasattr(like, "new_zeros") else xp.zeros(length)
        zero = totals[0]
        for metrics in self._step.unread_metrics():
            totals = totals + xp.stack([as_scalar(value) if gpu_arrays_of(value) else zero for value in metrics])
        return totals
