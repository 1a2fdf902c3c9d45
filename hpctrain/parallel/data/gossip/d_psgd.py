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

import numpy as np

from hpctrain.arrays.library import host_buffer, library_of
from hpctrain.collectives.group import Group
from hpctrain.comm.communicator import Request, Steps
from hpctrain.comm.solo import CompletedRequest
from hpctrain.parallel.data.gossip.neighbourhood import Neighbourhood, add_differences
from hpctrain.parallel.data.weight_sync.replicated import Replicas
from hpctrain.parallel.state import StateArrays, load_arrays
from hpctrain.parallel.trainable import Bucket


class GossipWeights(Replicas):
    """Implements `WeightSync`."""

    def __init__(self, group: Group, neighbourhood: Neighbourhood, topology: str) -> None:
        """`topology` is the name of the graph, for messages."""
        super().__init__(group)
        self._neighbourhood = neighbourhood
        self._topology = topology

    def after_step(self) -> None:
        """Run a gossip round."""
        with self._group.calls.piece("gossip"):
            for number, bucket in enumerate(self._buckets):
                with host_buffer(bucket.weights) as weights:
                    self._mix(number, weights)
            self._neighbourhood.advance()

    def _mix(self, number: int, weights: np.ndarray) -> None:
        """Run the round for the weights of one bucket, 1-D and in host memory."""
        add_differences(weights, weights, self._neighbourhood.exchange(weights))

    def start_again(self) -> None:
        """With the first round, in which subclasses copy the weights."""
        self._neighbourhood.round[0] = 0

    def state(self) -> StateArrays:
        """The number of the round."""
        return {"round": self._neighbourhood.round}

    def load_state(self, state: StateArrays) -> None:
        """Raises CheckpointError if the state is of another kind of gossip."""
        settings = "parallel.gossip, overlap, compression, topology and mixing_matrix, and comm.bucket_bytes"
        load_arrays(self.state(), state, "gossip", settings)

    def report(self) -> dict[str, Any]:
        """How fast ranks would converge without further steps."""
        mixing = self._neighbourhood.mixing
        return {"mixing": {"topology": self._topology, "second_eigenvalue": mixing.contraction()}}


class OverlappedGossipWeights(GossipWeights):
    """Implements `WeightSync`: weights are sent while the next step is computed, and mixed in after it.

        step t      weights x leave ──────────────────────────┐
        step t+1    computed meanwhile, from x to x + u       │ d = sum_j w_ij (x_j - x_i), in the background
                    x + u + d  <──────────────────────────────┘

    The next weights are W x + u: the gradient of u was computed at x, before mixing, and so is one round staler than
    without overlap. The delay is always one step, however fast the network is, so a run is bitwise repeatable. W is
    doubly stochastic, so the pending differences sum to 0 over ranks, and do not change the mean.

    Bytes sent: as without overlap. Memory: the weights twice more, in the host.
    """

    def __init__(self, group: Group, neighbourhood: Neighbourhood, topology: str) -> None:
        """The messages of the neighbourhood are for background communication."""
        super().__init__(group, neighbourhood, topology)
        self._sent: list[np.ndarray] = []
        self._differences: list[np.ndarray] = []  # for each bucket, the change to apply after the next step
        self._round_under_way: Request = CompletedRequest()

    def attach(self, buckets: Sequence[Bucket]) -> None:
        """No round is in progress yet."""
        super().attach(buckets)
        self._sent = [library_of(bucket.weights).to_host(bucket.weights) for bucket in buckets]
        self._differences = [np.zeros_like(sent) for sent in self._sent]

    def after_step(self) -> None:
        """Apply the round started after the last step, and start the next one."""
        self._round_under_way.wait()
        for bucket, sent, difference in zip(self._buckets, self._sent, self._differences, strict=True):
            with host_buffer(bucket.weights) as weights:
                weights += difference
                sent[...] = weights
        self._round_under_way = self._group.run_in_background("gossip", self._exchange())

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
        self._round_under_way.wait()
        with super().consensus():
            yield

    def state(self) -> StateArrays:
        """Also includes the result of the last round, which is applied after the next step."""
        self._round_under_way.wait()
        return {**super().state(), **{f"difference/{number}": its for number, its in enumerate(self._differences)}}
