"""One copy of the weights per node, which a training loop may change in place as if each rank had its own.

    the loop       all ranks: weight.mul_(0.99)        each writes to its own pages (`comm/copy_on_write.py`)
    before_step    owners copy their slices to the node's copy; the others compare, and discard theirs
    the optimizer  updates the node's copy

So a change that all ranks make is applied once, and different changes are reported with the name of the parameter. If
nothing was changed, a step only reads eight bytes per page from the kernel, without additional synchronisation.

In mixed precision the model uses a 16-bit copy, which owners refresh from the node's master weights in their update.
"""

from __future__ import annotations

import mmap
import os
import weakref
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import reduce
from operator import or_
from typing import Any, TypeVar

import numpy as np

from hpctrain.arrays.library import bits_of, on_host
from hpctrain.collectives.group import Group
from hpctrain.comm.copy_on_write import CopyOnWrite, open_pagemap, runs, written_views
from hpctrain.comm.rank_ranges import named
from hpctrain.errors import ModelError
from hpctrain.parallel.data.weight_partition import NodeSlices
from hpctrain.parallel.data.weight_sync.weight_sync import OneModel
from hpctrain.parallel.memory import NodeMemory, StateViews, host_dtype, wrap_like

T = TypeVar("T")

_WEIGHTS, _STATE = 1, 2  # bits for what a rank has changed
_BUCKETS_IN_FILE = 16  # of optimizer state; one file for all could exceed `ulimit -f`
_ROUNDING = 64  # tolerance in units of the dtype's precision, because the order of sums may differ
_FLIPPED = 0.01  # fraction of 16-bit numbers that such differences may round the other way


@dataclass(frozen=True, eq=False)
class _Seen:
    """The weights of a bucket: the shared copy of the node, and this rank's view of it, which it may write to."""

    node: np.ndarray
    here: np.ndarray
    pages: CopyOnWrite


class NodeWeights(OneModel):
    """Base of every `WeightSync` with weights in the shared memory of a node. All its ranks call each method."""

    def __init__(self, group: Group, slices: NodeSlices) -> None:
        self._group = group
        self._slices = slices
        self._memory = NodeMemory(group, slices)
        self._seen: list[_Seen] = []
        self._masters: list[_Seen] = []
        self._pages: list[CopyOnWrite] = []  # of both
        self._watchers: list[Callable[[], None]] = []
        self._changed: list[memoryview] = []  # for each rank of the node, the bits for what it has changed
        self.state_views = StateViews()
        self._pagemap = -1

    def allocate(self, like: Any, lengths: Sequence[int]) -> Iterator[Any]:
        """Allocates shared memory of the node."""
        for first in range(0, len(lengths), _BUCKETS_IN_FILE):
            yield from self._memory.per_node(like, lengths[first : first + _BUCKETS_IN_FILE], self.state_views.map)

    def allocate_weights(self, like: Any, length: int) -> tuple[Any, Any]:
        """Shared memory of the node, and this rank's copy-on-write view of it."""
        return self._allocate_seen(like, length, self._seen)

    def share_masters(self, like: Any, length: int) -> tuple[Any, Any]:
        """Changes are not compared between ranks: those of the 16-bit weights, which go with them, are."""
        return self._allocate_seen(like, length, self._masters)

    def watch_changes(self, changed: Callable[[], None]) -> bool:
        """It may write to what this rank owns."""
        self._watchers.append(changed)
        return True

    def _allocate_seen(self, like: Any, length: int, kept: list[_Seen]) -> tuple[Any, Any]:
        if not length:  # an empty file cannot be mapped
            (weights,) = self.allocate(like, [length])
            return weights, weights
        if not self._seen:
            segments = self._group.nodes.shared_memory(8, "changes of weights")
            self._changed = [segment.view(np.int32).data for segment in segments]
            self._pagemap = open_pagemap()
            weakref.finalize(self, os.close, self._pagemap)
        views: list[CopyOnWrite] = []

        def map_twice(descriptor: int, shared: np.ndarray) -> np.ndarray:
            views.append(CopyOnWrite(descriptor, len(shared)))
            return shared

        (weights,) = self._memory.per_node(like, [length], map_twice)
        shared = on_host(bits_of(weights)).view(host_dtype(like))
        here = views[-1].array.view(shared.dtype)[:length]
        kept.append(_Seen(shared, here, views[-1]))
        self._pages.append(views[-1])
        return weights, wrap_like(like, here)

    def loaded_part(self, weights: Any) -> slice:
        """This rank's slice."""
        return self._slices.owned(len(weights), weights.itemsize)

    def gather(self, value: T) -> list[T]:
        """The values of the ranks of the node."""
        return self._group.node_comm.gather_objects(value)

    def before_step(self) -> None:
        """Wait until no rank reads the weights, and copy changes that ranks made to their views to the shared copy.

        Raises ModelError, on all ranks of the node, if they have changed weights differently.
        """
        written = written_views([*self._pages, *self.state_views.shown], self._pagemap)
        edited = [view for view in written if view in self.state_views.shown]
        if self._seen:
            own = (_WEIGHTS if len(written) > len(edited) else 0) | (_STATE if edited else 0)
            self._changed[self._group.local_rank][0] = own
        self._group.traffic.run(self._group.nodes.barrier)
        changes = reduce(or_, [changed[0] for changed in self._changed], 0)
        if changes & _STATE:
            for view in edited:  # ranks that have made the same change write the same bytes
                view.write_back(self.state_views.shown[view], self._pagemap)
            self.state_views.num_edits += 1
            self._group.nodes.barrier()
        if changes & _WEIGHTS:
            for seen in self._masters:
                if (pages := seen.pages.written(self._pagemap)).any():
                    owned = self._slices.of(seen.node)
                    seen.node[owned] = seen.here[owned]
                    seen.pages.discard(pages)
            self._take_over([seen.pages.written(self._pagemap) for seen in self._seen])

    def _take_over(self, written: Sequence[np.ndarray]) -> None:
        node = self._group.node_comm
        gathered = node.gather_objects([np.packbits(pages) for pages in written])
        anywhere = [
            np.unpackbits(reduce(np.bitwise_or, maps), count=len(own)).view(bool)
            for own, *maps in zip(written, *gathered, strict=True)
        ]
        for seen, pages, own in zip(self._seen, anywhere, written, strict=True):
            seen.pages.copy(pages & ~own)  # with their old values, because this rank has not changed them
        self._group.nodes.barrier()
        for number, start, stop in self._changes(anywhere):
            seen = self._seen[number]
            owned = self._slices.of(seen.node)
            own_part = slice(max(start, owned.start), max(start, owned.start, min(stop, owned.stop)))
            seen.node[own_part] = seen.here[own_part]
        self._group.nodes.barrier()
        for changed in self._watchers:
            changed()
        names = [name for change in self._changes(anywhere) for name in self._differing(*change)]
        everybody = node.gather_objects((self._group.world_rank, any(pages.any() for pages in written), names))
        for seen, pages in zip(self._seen, anywhere, strict=True):
            seen.pages.discard(pages)
        if any(names for *_, names in everybody):
            raise ModelError(_refusal(everybody))

    def _changes(self, pages: Sequence[np.ndarray]) -> Iterator[tuple[int, int, int]]:
        """For each run of changed pages the bucket, and the range of its elements."""
        for number, (seen, its) in enumerate(zip(self._seen, pages, strict=True)):
            per_page = mmap.PAGESIZE // seen.node.itemsize
            for start, stop in runs(its):
                yield number, start * per_page, min(stop * per_page, len(seen.node))

    def _differing(self, number: int, start: int, stop: int) -> Iterator[str]:
        """The parameters in these elements for which this rank's changes differ from those of their owners."""
        seen, bucket = self._seen[number], [its for its in self._buckets if len(its.weights)][number]
        bits = f"u{seen.node.itemsize}"
        if np.array_equal(seen.here[start:stop].view(bits), seen.node[start:stop].view(bits)):
            return
        for (first, shape), name in zip(bucket.places, bucket.names, strict=True):
            part = slice(max(start, first), min(stop, first + int(np.prod(shape))))
            if part.start < part.stop and not _alike(seen.here[part], seen.node[part]):
                yield name


class NodeSharedWeights(NodeWeights):
    """Implements `WeightSync`: each rank updates its slice in memory that all ranks of the node read.

    The owners of the same slice on other nodes make the same update with the same gradients. Bytes sent: 0.
    """

    def common(self) -> Sequence[slice]:
        """This rank's slices of the node's copy, which other nodes have too."""
        return [self._slices.owned(len(bucket.weights), bucket.weights.itemsize) for bucket in self._buckets]

    def after_step(self) -> None:
        """Wait for the ranks of the node."""
        self._group.traffic.run(self._group.nodes.barrier)


def _alike(here: np.ndarray, there: np.ndarray) -> bool:
    """Whether arrays are equal up to rounding."""
    if there.itemsize == 2:
        units = np.abs(here.view(np.int16).astype(np.int32) - there.view(np.int16))  # in the last place
        return bool(units.max() <= 1 and units.mean() <= _FLIPPED)
    precision = _ROUNDING * float(np.finfo(there.dtype).eps)
    largest = float(np.max(np.abs(there), initial=0.0, where=np.isfinite(there)))
    return np.allclose(here, there, rtol=precision, atol=precision * largest, equal_nan=True)


def _refusal(everybody: Sequence[tuple[int, bool, Sequence[str]]]) -> str:
    """The error, given for each rank whether it has written to any weights, and which of them differ from their
    owners'.
    """
    first, *others = dict.fromkeys(name for *_, names in everybody for name in names)
    more = f" (and {len(others)} more parameters)" if others else ""
    writers = [rank for rank, has_written, _ in everybody if has_written]
    how = "differently on the ranks of this node" if len(writers) == len(everybody) else f"on {named(writers)} only"
    return (
        f'the weights "{first}"{more} were changed in place {how}. Make the same change on all ranks; it is '
        "applied once. If only one rank knows the new values, send them first: world.broadcast(tensor)"
    )
