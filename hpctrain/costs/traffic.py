"""Traffic of a message schedule on each link level of a machine, in closed form.

The slowest level of each step counts: `between` if any message crosses nodes; messages inside nodes are assumed to be
done by then. Ranks of one node that send at the same time share its port: the bytes of the first count as `between`,
those of the others as `queued_bytes`, so that the cost of sharing can be fitted.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from math import inf

import numpy as np

from hpctrain.costs.collectives import Path
from hpctrain.costs.message_schedules import Step
from hpctrain.errors import SettingsError


@dataclass(frozen=True)
class Machine:
    """The physical machine of some nodes.

    Attributes:
        nodes: number of nodes on one machine; more than one if nodes are containers or namespaces.
        cores: cores of that machine over the threads of a rank; by default enough for all ranks.
    """

    nodes: int = 1
    cores: float = inf


NODES_OF_THEIR_OWN = Machine()


@dataclass(frozen=True)
class Allocation:
    """`world_size` ranks, rank r on node r // ranks_per_node; in a world that is smaller, all on one node."""

    world_size: int
    ranks_per_node: int
    machine: Machine = NODES_OF_THEIR_OWN

    def __post_init__(self) -> None:
        if self.world_size < 1 or self.ranks_per_node < 1 or self.world_size % self.local_size:
            raise SettingsError(
                f"{self.world_size} ranks with {self.ranks_per_node} on each node: give a multiple of ranks per node, "
                "or fewer ranks than that"
            )

    @property
    def local_size(self) -> int:
        """Ranks on each node that has some."""
        return min(self.world_size, self.ranks_per_node)

    @property
    def num_nodes(self) -> int:
        """Number of nodes with ranks."""
        return self.world_size // self.local_size

    @property
    def _ranks_together(self) -> int:
        """Number of ranks on one machine."""
        return min(self.world_size, self.local_size * self.machine.nodes)

    @property
    def ranks_per_core(self) -> float:
        """Number of ranks that share a core, at least 1."""
        return max(1.0, self._ranks_together / self.machine.cores)

    @property
    def neighbours(self) -> float:
        """Other ranks that compute at the same time on the same machine."""
        return max(0.0, min(self._ranks_together, self.machine.cores) - 1)


@dataclass(frozen=True)
class Load:
    """Steps and bytes, one after another; both of a mean training step, so steps may be a fraction."""

    steps: float = 0.0
    num_bytes: float = 0.0

    @classmethod
    def of(cls, path: Path) -> Load:
        """The load of a critical path."""
        return cls(path.steps, path.bytes_carried)

    def __add__(self, other: Load) -> Load:
        return Load(self.steps + other.steps, self.num_bytes + other.num_bytes)

    def __mul__(self, times: float) -> Load:
        return Load(self.steps * times, self.num_bytes * times)


@dataclass(frozen=True)
class Traffic:
    """Load of each link level on the critical path of one training step.

    Attributes:
        messages, shared, between: see `costs/links.py`.
        queued_bytes: bytes that wait while other ranks of the node use its port.
    """

    messages: Load = Load()
    shared: Load = Load()
    between: Load = Load()
    queued_bytes: float = 0.0

    def row(self) -> np.ndarray:
        """The numbers in the order of `LINK_COLUMNS`, 1-D float64: the time is their product with the seconds for
        each.
        """
        loads = (self.messages, self.shared, self.between)
        return np.array([*(number for load in loads for number in (load.steps, load.num_bytes)), self.queued_bytes])

    def __add__(self, other: Traffic) -> Traffic:
        return Traffic(
            self.messages + other.messages,
            self.shared + other.shared,
            self.between + other.between,
            self.queued_bytes + other.queued_bytes,
        )

    def __mul__(self, times: float) -> Traffic:
        return Traffic(self.messages * times, self.shared * times, self.between * times, self.queued_bytes * times)


LINK_COLUMNS = (
    "messages.alpha",
    "messages.beta",
    "shared.alpha",
    "shared.beta",
    "between.alpha",
    "between.beta",
    "queued.beta",
)
"""Seconds for each step and byte on each level."""


def traffic_of(schedule: Iterable[Step], allocation: Allocation) -> Traffic:
    """The sum over steps."""
    return sum((_of_step(step, allocation) * step.times for step in schedule), Traffic())


def all_to_all(allocation: Allocation, num_bytes: float) -> Traffic:
    """Each rank sends `num_bytes` to each other one, a step for each distance: `traffic_of` these steps."""
    others, neighbours = allocation.world_size - 1, allocation.local_size - 1
    load = Load(others, others * num_bytes)
    if allocation.num_nodes == 1:
        return Traffic(messages=load)
    # At a distance d, d ranks of a node send through its port, or all of them.
    return Traffic(between=load, queued_bytes=neighbours * (others - allocation.local_size) * num_bytes)


def one_by_one(allocation: Allocation, num_bytes: float) -> Traffic:
    """Rank 0 sends `num_bytes` to one other rank after the other, or receives them."""
    near, far = allocation.local_size - 1, allocation.world_size - allocation.local_size
    return Traffic(messages=Load(near, near * num_bytes), between=Load(far, far * num_bytes))


def _of_step(step: Step, allocation: Allocation) -> Traffic:
    from_node, to_node = step.sources // allocation.local_size, step.dests // allocation.local_size
    crosses = from_node != to_node
    if crosses.any():
        num_bytes = step.num_bytes[crosses]
        longest = float(num_bytes.max())
        busiest = max(_largest_sum(nodes[crosses], num_bytes) for nodes in (from_node, to_node))
        return Traffic(between=Load(1, longest), queued_bytes=busiest - longest)
    if (step.sources == step.dests).all():
        return Traffic(shared=Load(1, _largest_sum(from_node, step.num_bytes)))
    return Traffic(messages=Load(1, max(_largest_sum(ends, step.num_bytes) for ends in (step.sources, step.dests))))


def _largest_sum(places: np.ndarray, numbers: np.ndarray) -> float:
    return float(np.bincount(places, numbers).max(initial=0.0))
