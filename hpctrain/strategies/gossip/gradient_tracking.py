"""Gradient tracking: ranks also mix gradients, and each uses its estimate of the mean gradient for its steps.

    y_i = sum_j w_ij y_j + g_i - (g_i of the last step)

W is doubly stochastic, so the mean of the estimates equals the mean of the newest gradients of all ranks, and the
estimates converge to it. So a rank with different data does not converge to its own optimum.

Bytes sent per rank and step: the gradients, to each neighbour. Memory: the gradients twice more.

Pu and Nedic 2018, "A distributed stochastic gradient tracking method".
"""

from __future__ import annotations

from typing import Any

from hpctrain.arrays.portable import copy_of
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.parallel.data.gradient_sync.gradient_sync import PrivateGradientBuffers
from hpctrain.parallel.data.route import load_onto, stored
from hpctrain.parallel.state import StateArrays
from hpctrain.parallel.trainable import Notes, Places
from hpctrain.strategies.gossip.d_psgd import GossipWeights
from hpctrain.strategies.gossip.neighbourhood import Neighbourhood, add_differences


class TrackedGradients(PrivateGradientBuffers):
    """Implements `GradientSync`: until the step is made, gradient buffers hold this rank's own gradients."""

    def __init__(self, group: Group, neighbourhood: Neighbourhood, description: str) -> None:
        super().__init__(group)
        self.description = description
        self._neighbourhood = neighbourhood
        self._estimates: list[Any] = []
        self._last: list[Any] = []

    def allocate(self, like: Any, length: int, places: Places = ()) -> Any:
        """Allocates private memory."""
        buffer = super().allocate(like, length, places)
        self._estimates.append(self._neighbourhood.route.copy(buffer, places))
        self._last.append(copy_of(self._estimates[-1]))
        return buffer

    def finish(self, notes: Notes) -> None:
        """Does nothing yet: estimates are updated only if a step is made, so a discarded step leaves no trace."""
        self._group.all_reduce(notes, Op.SUM)

    def track(self) -> None:
        """Replace the gradients in the gradient buffers by estimates of their mean. All ranks."""
        with self._group.calls.piece("gradient tracking"):
            for number, (estimate, last) in enumerate(zip(self._estimates, self._last, strict=True)):
                with self._neighbourhood.route.buffer(self._gradient_buffers[number], self._places[number]) as gradient:
                    add_differences(estimate, estimate, self._neighbourhood.exchange(estimate))
                    estimate += gradient - last
                    last[...] = gradient
                    gradient[...] = estimate
            self._neighbourhood.advance()

    def state(self) -> StateArrays:
        """The number of the round, the estimates and the last gradients."""
        return {name: stored(array) for name, array in self._arrays().items()}

    def _arrays(self) -> dict[str, Any]:
        estimates = {f"estimate/{number}": array for number, array in enumerate(self._estimates)}
        last = {f"gradient/{number}": array for number, array in enumerate(self._last)}
        return {"round": self._neighbourhood.round, **estimates, **last}

    def load_state(self, state: StateArrays) -> None:
        """Raises CheckpointError if the state is of another kind of gossip."""
        load_onto(self._arrays(), state, "gradient tracking", "parallel.gossip and comm.bucket_bytes")


class TrackingGossipWeights(GossipWeights):
    """Implements `WeightSync`: D-PSGD with tracked gradients."""

    def __init__(self, group: Group, neighbourhood: Neighbourhood, topology: str, gradients: TrackedGradients) -> None:
        super().__init__(group, neighbourhood, topology)
        self._gradients = gradients

    def before_step(self) -> None:
        """Give the estimates to the optimizer."""
        self._gradients.track()
