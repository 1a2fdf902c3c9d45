"""Sharded weights for a model of `hpctrain.nn`, complete only during a step (ZeRO stage 3).

Its layers have no hooks before their forward pass, so weights are gathered once per step, also without a pipeline.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from math import prod
from typing import Any

from hpctrain.arrays.library import host_buffer, library_of
from hpctrain.collectives.all_gather import all_gather
from hpctrain.collectives.group import Group
from hpctrain.parallel.adapters.nn_parameters import ABSENT, NnPlace
from hpctrain.parallel.data.weight_partition import DisjointPartition
from hpctrain.parallel.data.weight_sync.replicated import FullyShardedWeights
from hpctrain.parallel.data.weight_sync.weight_sync import WeightsOnDemand


class NnWeightsForStep(FullyShardedWeights):
    """Implements `WeightSync` and `WeightsOnDemand`. Bytes sent per rank and step: (p-1)/p of the weights."""

    def __init__(self, group: Group, shards: DisjointPartition) -> None:
        super().__init__(group, shards)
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
        whole = [self._gather(own, length) for own, length in zip(self._own, self._lengths, strict=True)]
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

    def _gather(self, own: Any, length: int) -> Any:
        weights = library_of(own).empty(own, length)
        with self._group.traffic.timed(), host_buffer(weights) as buffer:
            parts = [buffer[cut] for cut in self._shards.all_owned(buffer.size, buffer.itemsize)]
            with host_buffer(own) as mine:
                parts[self._group.rank][...] = mine
            all_gather(self._group.comm, parts)
        return weights
