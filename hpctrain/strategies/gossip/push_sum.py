"""Push-sum (stochastic gradient push): gossip on directed graphs, for mixing matrices in which only columns sum to 1.

    x_i  numerator, w_i weight (a number, 1 at first);  z_i = x_i / w_i is what the model computes with
    step    z_i becomes z_i + u_i, so x_i becomes x_i + u_i
    mix     x_i = sum_j p_ij x_j,  w_i = sum_j p_ij w_j

If rows do not sum to 1, mixing changes weights even if all ranks agree. The scalars w change in the same way, so
dividing by them corrects this. Columns that sum to 1 preserve the sum of all x and of all w.

Bytes sent per rank and step: the weights and 8 bytes, to each neighbour. Memory: the weights once more.

Assran et al. 2019, "Stochastic gradient push for distributed deep learning", algorithm 1; Kempe, Dobra and Gehrke 2003,
"Gossip-based computation of aggregate information".
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from hpctrain.arrays.library import namespace_of
from hpctrain.collectives.group import Group
from hpctrain.parallel.trainable import Bucket
from hpctrain.strategies.gossip.d_psgd import GossipWeights
from hpctrain.strategies.gossip.neighbourhood import Neighbourhood, weigh


class PushSumWeights(GossipWeights):
    """Implements `WeightSync`. The common weights are the mean of the numerators."""

    def __init__(self, group: Group, neighbourhood: Neighbourhood, topology: str) -> None:
        """Columns of the neighbourhood's weights sum to 1."""
        super().__init__(group, neighbourhood, topology)
        self._numerators: list[Any] = []
        self._weight = np.ones(1)
        self._last_weight = 1.0  # the last divisor of the numerators

    def attach(self, buckets: Sequence[Bucket]) -> None:
        """Allocate the numerators."""
        super().attach(buckets)
        self._numerators = [self._route.copy(bucket.weights, bucket.places) for bucket in buckets]

    def before_step(self) -> None:
        """The initial weights are the first numerators."""
        if self._neighbourhood.round[0] == 0:
            self._weight[0] = 1
            for bucket, numerator in zip(self._buckets, self._numerators, strict=True):
                numerator[...] = self._route.read(bucket.weights, bucket.places)

    def after_step(self) -> None:
        """Run a round: the push-sum weight is sent first."""
        self._last_weight = float(self._weight[0])
        with self._group.calls.piece("gossip"):
            self._push(self._weight)
        super().after_step()

    def _mix(self, number: int, weights: Any) -> None:
        numerator = self._numerators[number]
        numerator += weights - numerator / self._last_weight
        self._push(numerator)
        namespace_of(weights).divide(numerator, float(self._weight[0]), out=weights)

    def _push(self, array: Any) -> None:
        received = self._neighbourhood.exchange(array)
        weigh(array, self._neighbourhood.present.own_weight, received)

    def _contribute(self, number: int, bucket: Bucket) -> None:
        if self._neighbourhood.round[0]:
            with self._route.buffer(bucket.weights, bucket.places) as weights:
                weights[...] = self._numerators[number]

    def _arrays(self) -> dict[str, Any]:
        """Also includes numerators and push-sum weight."""
        numerators = {f"numerator/{number}": array for number, array in enumerate(self._numerators)}
        return {**super()._arrays(), "weight": self._weight, **numerators}
