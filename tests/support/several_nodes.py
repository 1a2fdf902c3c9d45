"""Ranks of one machine that take themselves to be on several nodes: the paths between nodes, wherever tests run."""

from __future__ import annotations

from hpctrain.comm.communicator import Communicator
from hpctrain.comm.traffic_counter import MeteredCommunicator, TrafficCounter


class SeveralNodes(MeteredCommunicator):
    """The ranks of `comm`, of which every `num_nodes`-th shares memory: nodes may differ by one in size."""

    def __init__(self, comm: Communicator, num_nodes: int = 2) -> None:
        super().__init__(comm, TrafficCounter())
        self._num_nodes = num_nodes

    def split_by_node(self) -> MeteredCommunicator:
        return self.split(self.rank % self._num_nodes)


class SeveralNodesThereAndBack(SeveralNodes):
    """Given out to nodes 0, 1, 1, 0: the first rank of one comes before that of another, and its last one after."""

    def split_by_node(self) -> MeteredCommunicator:
        place = self.rank % (2 * self._num_nodes)
        return self.split(min(place, 2 * self._num_nodes - 1 - place))


class NodesOfOne(MeteredCommunicator):
    """Each rank of `comm` takes itself to be alone on its node, in all groups."""

    def __init__(self, comm: Communicator) -> None:
        super().__init__(comm, TrafficCounter())

    def split(self, color: int, key: int = 0) -> NodesOfOne:
        """A part of them."""
        return NodesOfOne(super().split(color, key))

    def split_by_node(self) -> MeteredCommunicator:
        """This rank."""
        return super().split(self.rank)
