"""With `parts="local"`, `p.grad` is the mean gradient of this rank's stage, or of its part of a layer."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from hpctrain.collectives.agreement import DifferentCallsError, fingerprint
from hpctrain.collectives.group import Group
from hpctrain.errors import ModelError
from hpctrain.parallel.plan import Plan
from hpctrain.sharding.torch_gradient_part import GradientLayout


class LocalGradientRanks:
    """Implements `GradientRanks`: the replicas that have pieces of this gradient, or this rank if it has them all."""

    def __init__(self, plan: Plan, average: Callable[[], None]) -> None:
        """`average`: see `GradientRanks`. All ranks."""
        self.average = average
        self._ranks = plan.axes["data"]
        has_own_model = plan.weight_sync.has_replicas or not plan.execution_mode.together
        self._has_all_pieces = has_own_model or all(self._ranks.comm.gather_objects(plan.partition.is_whole))
        if self._has_all_pieces:
            self._ranks = self._ranks.alone()

    def meet(self, action: str) -> Group:
        """See `GradientRanks`."""
        with suppress(DifferentCallsError):
            if all(self._ranks.all_equal(fingerprint(action))):
                return self._ranks
        raise ModelError(
            f"this rank {action}, but another replica does something else. Each has a piece of the mean gradient: "
            "compute the result on all ranks, before `if world.rank == 0:`"
        )

    def local_layout(self, layout: GradientLayout) -> GradientLayout:
        """The layout in which this rank's part of a parameter counts as a whole one."""
        is_counted = layout.is_counted or self._has_all_pieces
        return replace(layout, shape=layout.blank.shape, parts=(), is_counted=is_counted, is_local=True)
