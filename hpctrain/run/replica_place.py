"""`ReplicaPlace`: the replica that this rank belongs to in a script's run."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from hpctrain.collectives.group import Group
from hpctrain.run.loading.batch_source import Replica

if TYPE_CHECKING:
    from hpctrain.parallel.plan import Plan
    from hpctrain.parallel.synchronizer import Synchronizer


class ReplicaPlace:
    """Without a model, each rank is a replica. No method communicates or refuses a model."""

    def __init__(self, world: Group, synchronizers: Callable[[], Sequence[Synchronizer]]) -> None:
        self._world = world
        self._synchronizers = synchronizers
        self._replica = Replica(world.rank, world.size)
        self._last_count = world.size

    @property
    def synchronizer(self) -> Synchronizer | None:
        """That of the model that has the fewest replicas."""
        on_all_ranks = [one for one in self._synchronizers() if one.plan.world.size == self._world.size]
        return min(on_all_ranks, key=lambda one: one.plan.num_replicas, default=None)

    @property
    def plan(self) -> Plan | None:
        """Its plan."""
        synchronizer = self.synchronizer
        return synchronizer.plan if synchronizer else None

    @property
    def has_model(self) -> bool:
        """Whether the script has distributed a model."""
        return self.plan is not None

    @property
    def replica(self) -> Replica:
        """It stays the same when the model is closed, which a script may do before its last checkpoint."""
        if plan := self.plan:
            self._replica = Replica(plan.part_of_batch(plan.axes["data"])[0], plan.num_replicas)
        return self._replica

    @property
    def is_first(self) -> bool:
        """Whether this rank is the one that contributes the samples of its replica."""
        plan = self.plan
        return plan is None or not any(plan.axes[axis].rank for axis in ("pipeline", "tensor", "domain"))

    def update(self) -> bool:
        """Return whether the number of replicas has changed since the last call."""
        before = self._last_count
        self._last_count = self.replica.count
        return before != self._last_count
