"""Sharded weights for a model of `hpctrain.nn`, complete only during a step (ZeRO stage 3).

Its layers have no hooks before their forward pass, so weights are gathered once per step, also without a pipeline.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from math import prod
from typing import Any

from hpctrain.arrays.library import library_of
from hpctrain.collectives.device.transport import DeviceTransport
from hpctrain.collectives.group import Group
from hpctrain.nn_adapter.nn_parameters import ABSENT, NnPlace
from hpctrain.parallel.data.weight_partition import DisjointPartition
from hpctrain.parallel.data.weight_sync.weight_sync import WeightsOnDemand
from hpctrain.sharding.gathered_weights import FullyShardedWeights, gather_buckets


class NnWeightsForStep(FullyShardedWeights):
    """Implements `WeightSync` and `WeightsOnDemand`. Bytes sent per rank and step: (p-1)/p of the weights."""

    def __init__(self, group: Group, shards: DisjointPartition, transport: DeviceTransport | None = None) -> None:
        super().__init__(group, shards, transport)
        self._places: Sequence[NnPlace] = ()
        self._own: Sequence[Any] = ()
        self._lengths: Sequence[int] = ()
        self._is_whole = False

    @property
    def on_demand(self) -> WeightsOnDemand:
        """This object."""
        return self

    def watch(self, model: Any, places: Sequence[Any], weights: Sequence[Any], own: Sequence[Any]) -> None:
        """Only the lengths of `weights` are used."""
        self._places, self._own, self._lengths = places, own, [len(its) for its in weights]
        self._let_go()

    def drop(self, number: int) -> None:
        """Does nothing: other passes need them."""

    def end_pass(self) -> None:
        """Does nothing: other passes need them."""

    def unwatch(self) -> None:
        """Does nothing: parameters are ordinary ones."""

    @contextmanager
    def gathered(self) -> Iterator[None]:
        """Gathers the weights into temporary memory."""
        if self._is_whole:
            yield
            return
        whole = [library_of(own).empty(own, length) for own, length in zip(self._own, self._lengths, strict=True)]
        for weights, own in zip(whole, self._own, strict=True):
            weights[self._shards.owned(len(weights), weights.itemsize)] = own
        gather_buckets(self._group, self._shards, whole, self._transport)
        for parameter, bucket, start, shape in self._places:
            parameter.value = whole[bucket][start : start + prod(shape)].reshape(shape)
        self._is_whole = True
        try:
            yield
        finally:
            self._is_whole = False
            self._let_go()

    materialized = gathered

    def _let_go(self) -> None:
        for place in self._places:
            place.parameter.value = ABSENT
