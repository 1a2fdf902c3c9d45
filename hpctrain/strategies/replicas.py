"""Bases of the strategies in which each rank has its own gradients and weights. The common weights are their mean."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TypeVar

import numpy as np

from hpctrain.arrays.library import library_of
from hpctrain.collectives.calls import STABLE
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.parallel.data.gradient_sync.gradient_sync import PrivateGradientBuffers
from hpctrain.parallel.data.weight_sync.weight_sync import PrivateWeights, StatelessWeightSync
from hpctrain.parallel.memory import private
from hpctrain.parallel.trainable import Bucket, Notes

T = TypeVar("T")


class OwnGradients(PrivateGradientBuffers):
    """Implements `GradientSync`: each rank uses its own gradients; ranks exchange weights instead."""

    way = "stay on their rank; weights travel instead"

    def __init__(self, group: Group, description: str) -> None:
        super().__init__(group)
        self.description = description

    def finish(self, notes: Notes) -> None:
        """Does nothing: there is only this rank."""

    def gather(self, value: T) -> dict[int, T]:
        """Only the value of this rank."""
        return {self._group.world_rank: value}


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
            self._group.all_reduce(bucket.weights, Op.MEAN, STABLE)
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
