"""D-PSGD gossip: each rank makes its own step, and then mixes its weights with those of its neighbours.

    theta_i += sum_j w_ij (theta_j - theta_i)

W is doubly stochastic (`layout/mixing.py`): the mean over ranks is that of plain local steps, and the distance from it
shrinks by W's second eigenvalue in each round.

Bytes sent per rank and step: the weights, to each neighbour. Buckets are sent one after the other.

Lian et al. 2017, "Can decentralized algorithms outperform centralized algorithms? A case study for decentralized
parallel stochastic gradient descent". Their algorithm 1 mixes during the computation, like `OverlappedGossipWeights`;
in `GossipWeights` the step comes first, so that the newest changes are mixed too.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from hpctrain.arrays.portable import zeros
from hpctrain.collectives.group import Group
from hpctrain.comm.communicator import Steps
from hpctrain.layout.mixing import Mixing
from hpctrain.parallel.data.route import load_onto, stored
from hpctrain.parallel.state import StateArrays
from hpctrain.parallel.trainable import Bucket
from hpctrain.strategies.gossip.neighbourhood import Neighbourhood, add_differences
from hpctrain.strategies.overlapped_route import OverlappedRoute
from hpctrain.strategies.replicas import Replicas

_MOST_RANKS_FOR_EIGENVALUE = 512  # its time grows with the cube of the ranks


class GossipWeights(Replicas):
    """Implements `WeightSync`."""

    def __init__(self, group: Group, neighbourhood: Neighbourhood, topology: str) -> None:
        """`topology` is the name of the graph, for messages."""
        super().__init__(group)
        self._neighbourhood = neighbourhood
        self._route = neighbourhood.route
        self._topology = topology

    def after_step(self) -> None:
        """Run a gossip round."""
        with self._group.calls.piece("gossip"):
            for number, bucket in enumerate(self._buckets):
                with self._route.buffer(bucket.weights, bucket.places) as weights:
                    self._mix(number, weights)
            self._neighbourhood.advance()

    def _mix(self, number: int, weights: Any) -> None:
        """Run the round for the weights of one bucket, a buffer of the route."""
        add_differences(weights, weights, self._neighbourhood.exchange(weights))

    def start_again(self) -> None:
        """With the first round, in which subclasses copy the weights."""
        self._neighbourhood.round[0] = 0

    def state(self) -> StateArrays:
        """In host memory."""
        return {name: stored(array) for name, array in self._arrays().items()}

    def _arrays(self) -> dict[str, Any]:
        """Arrays that later steps depend on, of any library: the number of the round."""
        return {"round": self._neighbourhood.round}

    def load_state(self, state: StateArrays) -> None:
        """Raises CheckpointError if the state is of another kind of gossip."""
        settings = "parallel.gossip, overlap, compression, topology and mixing_matrix, and comm.bucket_bytes"
        load_onto(self._arrays(), state, "gossip", settings)

    def report(self) -> dict[str, Any]:
        """How fast ranks would converge without further steps."""
        mixing = self._neighbourhood.mixing
        second = mixing.contraction() if mixing.size <= _MOST_RANKS_FOR_EIGENVALUE else None
        return {"mixing": {"topology": self._topology, "second_eigenvalue": second}}


class OverlappedGossipWeights(GossipWeights):
    """Implements `WeightSync`: weights are sent while the next step is computed, and mixed in after it.

        step t      weights x leave ──────────────────────────┐
        step t+1    computed meanwhile, from x to x + u       │ d = sum_j w_ij (x_j - x_i), in the background
                    x + u + d  <──────────────────────────────┘

    The next weights are W x + u: the gradient of u was computed at x, before mixing, and so is one round staler than
    without overlap. The delay is always one step, however fast the network is, so a run is bitwise repeatable. W is
    doubly stochastic, so the pending differences sum to 0 over ranks, and do not change the mean.

    Bytes sent: as without overlap. Memory: the weights twice more.
    """

    def __init__(self, group: Group, route: OverlappedRoute, mixing: Mixing, topology: str) -> None:
        super().__init__(group, Neighbourhood(route, mixing), topology)
        self._sent: list[Any] = []
        self._differences: list[Any] = []  # for each bucket, the change to apply after the next step
        self._overlap = route

    def attach(self, buckets: Sequence[Bucket]) -> None:
        """No round is in progress yet."""
        super().attach(buckets)
        self._sent = [self._route.copy(bucket.weights, bucket.places) for bucket in buckets]
        self._differences = [zeros(sent, len(sent)) for sent in self._sent]

    def after_step(self) -> None:
        """Apply the round started after the last step, and start the next one."""
        self._overlap.wait()
        for bucket, sent, difference in zip(self._buckets, self._sent, self._differences, strict=True):
            with self._route.buffer(bucket.weights, bucket.places) as weights:
                weights += difference
                sent[...] = weights
        self._overlap.start("gossip", self._exchange())

    def start_again(self) -> None:
        """Also drops the differences of the old weights."""
        super().start_again()
        for difference in self._differences:
            difference[...] = 0

    def _exchange(self) -> Steps[None]:
        """Run a round."""
        for sent, difference in zip(self._sent, self._differences, strict=True):
            difference[...] = 0
            received = yield from self._neighbourhood.exchange_steps(sent)
            add_differences(difference, sent, received)
        self._neighbourhood.advance()

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """The plain mean; a round in progress is applied later."""
        self._overlap.wait()
        with super().consensus():
            yield

    def _arrays(self) -> dict[str, Any]:
        """Also includes the result of the last round, which is applied after the next step."""
        self._overlap.wait()
        return {**super()._arrays(), **{f"difference/{number}": its for number, its in enumerate(self._differences)}}
