"""Local aggregation: the ranks of a node sum private gradients before any are compressed, or leave the node."""

from __future__ import annotations

from typing import Any

import numpy as np

from hpctrain.collectives.calls import STABLE
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.parallel.state import StateArrays


class NodeSums:
    """Implements `LocalAggregation`. Sums go through shared memory, or by a transport. All ranks call each method.

    Attributes:
        node: the ranks of this node.
        across: those with this rank's local rank, in the order of nodes.
        senders: the first rank of each node that computes gradients.
    """

    def __init__(self, group: Group, num_workers: int, num_leaders: int) -> None:
        """The first `num_workers` ranks compute gradients; the first `num_leaders` of a node send arrays in turn."""
        self._num_leaders = num_leaders
        self.node = group.cached_split("node", group.node, group.rank)
        self.across = group.cached_split("across nodes", group.local_rank, group.node)
        nodes = group.topology.nodes
        self.senders = sorted({nodes[rank]: rank for rank in reversed(range(num_workers))}.values())
        self._is_worker = group.rank < num_workers
        self._weight = group.local_size * len(self.senders) / num_workers

    @classmethod
    def of(cls, group: Group, num_workers: int = 0, num_leaders: int = 1) -> NodeSums | None:
        """None on one node, and if each has one rank. By default all ranks are workers."""
        has_two_levels = group.num_nodes > 1 and group.num_nodes < group.size
        return cls(group, num_workers or group.size, num_leaders) if has_two_levels else None

    def leader_of(self, number: int) -> int:
        """The local rank that compresses and sends the array with this number. Any rank."""
        return number % self._num_leaders

    def average(self, array: Any) -> None:
        """Over the node, in place, and weighted so that the mean over `senders` is that over workers."""
        if not self._is_worker:
            array[...] = 0
        self.node.all_reduce(array, Op.MEAN, STABLE)
        if self._weight != 1:
            array *= self._weight

    def merge_errors(self, state: StateArrays) -> StateArrays:
        """This rank's part of the node's `CompressionErrors.state`, from that of ranks that each compressed."""
        kinds = {name: (array.shape, array.dtype) for name, array in state.items() if name.endswith("/residual")}
        merged = dict(state)
        for name, kind in self.node.comm.gather_objects(kinds)[0].items():
            merged[name] = np.array(state[name]) if name in state else np.zeros(*kind)
            self.average(merged[name])
        return {name: merged[name] for name in state if self.leader_of(int(name.partition("/")[0])) == self.node.rank}
