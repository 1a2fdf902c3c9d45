"""Lets the `nn.BatchNorm` layers of a distributed model use the samples of all replicas."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from hpctrain.collectives.calls import STABLE
from hpctrain.collectives.group import Group
from hpctrain.nn.batch_norm import BatchNorm, connect
from hpctrain.parallel.adapters.layer_meetings import LayerMeetings
from hpctrain.parallel.plan import Plan


class NormReplicas:
    """Implements `NormRanks`, until `remove`."""

    def __init__(self, model: Any, group: Group, warn: Callable[[str], None]) -> None:
        self._meetings, self.has_samples = LayerMeetings(group, warn), True
        self._group = group
        self._layers = [layer for layer in model.modules() if isinstance(layer, BatchNorm) and layer.shares_statistics]
        self._numbers = {id(layer): number for number, layer in enumerate(self._layers, start=1)}
        for layer in self._layers:
            connect(layer, self)
        # A rank that has skipped a layer must answer the others before it goes on, or waits for their gradients.
        self._stop = [model.before_backward(self._meetings.end_pass), model.after_backward(self._meetings.end_pass)]

    def step(self) -> AbstractContextManager[object]:
        """See `NormRanks`."""
        return self._meetings.step()

    def meet(self, layer: BatchNorm, count: int, *, is_backward: bool) -> int | None:
        """See `NormRanks`."""
        number = self._numbers[id(layer)]
        return self._meetings.meet(-number if is_backward else number, count)

    def sum(self, array: Any) -> None:
        """See `NormRanks`."""
        self._group.all_reduce(array, algorithm=STABLE)

    def remove(self) -> None:
        """Disconnect the layers."""
        for layer in self._layers:
            connect(layer, None)
        for stop in self._stop:
            stop()


def shares_statistics(plan: Plan) -> bool:
    """Whether the model has such layers, and all replicas make the only pass of a step together."""
    all_read = plan.num_readers == plan.axes["data"].size
    has_replicas = plan.num_replicas > 1 and plan.execution_mode.together and all_read
    return plan.has_sync_batch_norm and has_replicas and plan.num_passes == 1
