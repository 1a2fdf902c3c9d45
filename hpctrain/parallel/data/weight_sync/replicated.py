"""Weights in private memory: the same on all ranks after each step (`OneModel`), or different (`Replicas`).

With `Replicas` the common weights are their mean.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext

import numpy as np

from hpctrain.arrays.library import library_of
from hpctrain.collectives.device.transport import DeviceTransport
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.parallel.data.gather_buckets import gather_buckets
from hpctrain.parallel.data.weight_partition import DisjointPartition
from hpctrain.parallel.data.weight_sync.weight_sync import PrivateWeights, StatelessWeightSync
from hpctrain.parallel.memory import private
from hpctrain.parallel.trainable import Bucket


class OneModel(StatelessWeightSync):
    """Base for strategies in which all ranks have the same weights after each step."""

    has_replicas = False

    def consensus(self) -> AbstractContextManager[object]:
        """Does nothing: all ranks have the same weights."""
        return nullcontext()

    def common(self) -> Sequence[slice]:
        """All weights."""
        return [slice(0, len(bucket.weights)) for bucket in self._buckets]


class ReplicatedWeights(PrivateWeights, OneModel):
    """Implements `WeightSync`: every rank makes the same update with the same gradients. Bytes sent: 0."""

    def after_step(self) -> None:
        """Does nothing: every rank has updated all weights."""


class FullyShardedWeights(PrivateWeights, OneModel):
    """Base for weights of which each rank stores a part, gathered when they are used."""

    def __init__(self, group: Group, shards: DisjointPartition, transport: DeviceTransport | None = None) -> None:
        self._group, self._shards, self._transport = group, shards, transport

    def common(self) -> Sequence[slice]:
        """Empty: each weight exists on only one rank."""
        return [slice(0, 0)] * len(self._buckets)

    def after_step(self) -> None:
        """Does nothing: weights are gathered when they are used."""


class WeightsFromRoot(PrivateWeights, OneModel):
    """Implements `WeightSync`: only rank 0 updates, and broadcasts each bucket."""

    def __init__(self, group: Group) -> None:
        self._group = group

    def after_step(self) -> None:
        """Broadcast the weights of rank 0."""
        for bucket in self._buckets:
            self._group.broadcast(bucket.weights)


class GatheredWeights(PrivateWeights, OneModel):
    """Implements `WeightSync`: each rank updates its part, and each bucket is then all-gathered.

    Bytes sent per rank and step: (p-1)/p of the weights.
    """

    def __init__(self, group: Group, shards: DisjointPartition, transport: DeviceTransport | None = None) -> None:
        self._group, self._shards, self._transport = group, shards, transport

    def after_step(self) -> None:
        """Gather the updated weights; 16-bit weights are sent as they are."""
        gather_buckets(self._group, self._shards, [bucket.weights for bucket in self._buckets], self._transport)


class Replicas(PrivateWeights, StatelessWeightSync):
    """Base for strategies in which each rank has its own weights."""

    has_replicas = True

    def __init__(self, group: Group) -> None:
        self._group = group
        self._distance = 0.0

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """The plain mean of all ranks' weights; also measures the distance between ranks."""
        own, squares = [], np.zeros(1)
        for number, bucket in enumerate(self._buckets):
            values = private(bucket.weights, len(bucket.weights))
            values[...] = bucket.weights
            self._contribute(number, bucket)
            self._group.all_reduce(bucket.weights, Op.MEAN)
            squares += library_of(values).norm(values - bucket.weights) ** 2
            own.append(values)
        self._distance = math.sqrt(self._group.all_reduce(squares, Op.MEAN).item())
        try:
            yield
        finally:
            for bucket, values in zip(self._buckets, own, strict=True):
                bucket.weights[...] = values

    def _contribute(self, number: int, bucket: Bucket) -> None:
        """Set the weights of a bucket to this rank's contribution to the mean: no change by default."""

    def metrics(self) -> dict[str, float]:
        """The consensus distance, sqrt(mean_i |theta_i - mean|^2), over all weights theta_i of each rank i."""
        return {"consensus_distance": self._distance}
