"""Decides when a node keeps the samples of a job in memory, and lets its ranks share them.

    when the data are opened   tables and shards as stored, for their survey; then shards and small data as prepared
    after the first step       large data as prepared, if the memory that the step has left allows it
    then, and after epochs     the prepared form replaces the stored one: see `OpenedData.free_stored_samples`

Ranks that need the same rows, or the same part of each sample, get the same memory, and divide the work of filling it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise
from math import prod

import numpy as np

from hpctrain.arrays.freed_memory import give_back_freed_memory
from hpctrain.base.formatting import size
from hpctrain.base.worker_threads import NO_WORKERS
from hpctrain.collectives.group import Group
from hpctrain.comm.shared_memory import whole_pages
from hpctrain.data.chunks import merged
from hpctrain.data.decoded_copy import NOTED_BYTES, NoRoom
from hpctrain.data.open import OpenedData
from hpctrain.data.prepared_samples import TINY_BYTES, PreparedSamples
from hpctrain.data.rows import Rows
from hpctrain.data.share import Share, read_rows
from hpctrain.data.sources.catalog import note_progress
from hpctrain.data.sources.source import bounds_of
from hpctrain.errors import MemoryShortage
from hpctrain.layout.blocks import block
from hpctrain.layout.slabs import DomainPart
from hpctrain.train.free_memory import Room
from hpctrain.train.node_storage import NodeStorage, memory_in_use

_SAVED_BYTES = 24  # for each weight: a save may hold it twice on the host, with both moments of Adam


@dataclass(frozen=True)
class _SharedPart:
    """Memory of some ranks of a node: their `local_ranks`, and the `position` of this rank among them."""

    memory: np.ndarray
    local_ranks: list[int]
    position: int


@dataclass
class NodeSamples:
    """All ranks call each method, in the order in which they stand.

    Attributes:
        world: all ranks.
        has_split_replicas: whether several ranks hold the same shard.
        notes: for the user.
    """

    world: Group
    has_split_replicas: bool = False
    notes: list[str] = field(default_factory=list)

    def load(self, share: Share, rows: Rows) -> tuple[np.ndarray, np.ndarray]:
        """As `read_rows`, but once for the node. Raises DataError and MemoryShortage."""
        source, node = share.source, self.world.node_comm
        no_inputs, no_targets = source.read(rows[:0])
        row_bytes = no_inputs.itemsize * prod(source.input_shape)
        is_tiny_shard = share.is_held and len(source) * row_bytes <= TINY_BYTES
        if is_tiny_shard or self._is_private(is_held=share.is_held):
            return read_rows(share, rows)
        try:
            part = self._reserve(_key_of(rows), len(rows) * row_bytes)
        except NoRoom as reason:
            self._check_own_copy(share, len(rows) * row_bytes, reason)
            return read_rows(share, rows)
        inputs = part.memory.view(no_inputs.dtype).reshape(len(rows), *source.input_shape)

        def read(piece: slice) -> np.ndarray:
            inputs[piece], targets = source.read(rows[piece])
            return targets

        def read_own_pieces() -> list[np.ndarray]:
            pieces, targets = _pieces(share, rows), []
            workers = share.workers if source.random_access else NO_WORKERS
            for of_piece in workers.map(read, pieces[block(len(pieces), len(part.local_ranks), part.position)]):
                note_progress()
                targets.append(of_piece)
            return targets

        # Each rank gets the targets, because their dtype is known only once all are read.
        own_targets = self.world.rank_group.each(read_own_pieces)
        sharers = node.split(part.local_ranks[0])
        targets = [of_piece for of_rank in sharers.gather_objects(own_targets) for of_piece in of_rank]
        if source.marks:
            source.marks.replaced = sum(sharers.gather_objects(source.marks.replaced), Counter())
        sharers.close()
        return inputs, np.concatenate(targets or [no_targets])

    def keep_from_start(self, data: OpenedData) -> OpenedData:
        """Keep shards and small data, before the model takes its memory. Raises DataError."""
        ranks = self.world.rank_group
        wanted = [samples for samples in data.prepared if samples.is_held or samples.is_small]
        is_tiny = all(samples.is_tiny and not samples.is_held for samples in wanted)
        if is_tiny or self._is_private(is_held=wanted[0].is_held):
            ranks.each(data.keep_in_this_process)
        else:
            try:
                part = self._keep(wanted, tuple(_key_of(samples.ids) for samples in wanted))
            except NoRoom as reason:
                self._note_own_copy(wanted[0].name, reason)
                ranks.each(data.keep_in_this_process)
            else:
                ranks.each(partial(_fill_together, wanted, part))
        self.free_stored_samples(data)
        give_back_freed_memory()
        return replace(data, report=(*data.report, *self.notes))

    def keep_after_step(self, data: OpenedData, domain: DomainPart, num_weights: int, *, keeps_large: bool) -> None:
        """Keep the other data. The job can then still double its memory, and save a model with `num_weights`."""
        lacking = [samples for samples in data.prepared if not (samples.has_memory or samples.is_in_decoded_copy)]
        wanted = [samples for samples in lacking if samples.is_small or keeps_large]
        if not any(self.world.comm.gather_objects(bool(wanted))):
            return
        name, num_bytes = data.prepared[0].name, sum(samples.num_bytes for samples in data.prepared)
        key = domain, *map(data.prepared.index, wanted)
        # Without a control group, nothing else counts the part of the decoded copy that is still empty.
        of_node = _SAVED_BYTES * num_weights + (data.decoded_copy.spare_bytes if data.decoded_copy else 0)
        try:
            self._keep(wanted, key, spared_bytes=memory_in_use()[0] + of_node // self.world.local_size)
        except NoRoom as reason:
            self.notes.append(
                f"{name}: samples are prepared again in each epoch, since a node has no room for a copy of "
                f"{size(num_bytes)}: {reason}"
            )
            return
        if not all(samples.is_small for samples in wanted) and num_bytes >= NOTED_BYTES:
            self.notes.append(
                f"{name}: prepared once for each node, into {size(num_bytes)} of memory (data.decoded_copy)"
            )
        self.free_stored_samples(data)

    def free_stored_samples(self, data: OpenedData) -> None:
        """See `OpenedData`. Any rank, at any time."""
        data.free_stored_samples(self.world.local_rank / self.world.local_size)

    def _is_private(self, *, is_held: bool) -> bool:
        """Whether no two ranks of a node need the same samples."""
        return self.world.size == self.world.num_nodes or (is_held and not self.has_split_replicas)

    def _keep(self, wanted: list[PreparedSamples], key: Hashable, spared_bytes: int = 0) -> _SharedPart:
        starts = bounds_of([whole_pages(samples.num_bytes) for samples in wanted]).tolist()
        part = self._reserve(key, starts[-1], spared_bytes)
        for samples, start in zip(wanted, starts, strict=False):
            samples.keep_in(part.memory[start:])
        return part

    def _reserve(self, key: Hashable, num_bytes: int, spared_bytes: int = 0) -> _SharedPart:
        """Ranks of a node with equal keys get the same memory. Raises NoRoom on all ranks."""
        node, request = self.world.node_comm, (key, num_bytes)
        requests = node.gather_objects(request)
        distinct = [*dict.fromkeys(requests)]
        starts = bounds_of([whole_pages(length + 1) for _, length in distinct]).tolist()
        memory = NodeStorage(self.world, "memory").in_memory(starts[-1], spared_bytes).memory
        local_ranks = [rank for rank, other in enumerate(requests) if other == request]
        return _SharedPart(
            memory[starts[distinct.index(request)] :][:num_bytes], local_ranks, local_ranks.index(node.rank)
        )

    def _check_own_copy(self, share: Share, num_bytes: int, reason: NoRoom) -> None:
        def check() -> None:
            room = Room.here(self.world.local_size)
            if num_bytes > room.rank_bytes and not share.is_held:  # `check_memory` has seen to shards
                raise MemoryShortage(
                    f"{share.source.name} (data.path) does not fit into memory: it takes {size(num_bytes)}, and "
                    f"{room}. They cannot share one copy: {reason}. With data.partition=auto and without "
                    "training.reproducible, ranks divide the samples of a large table"
                )

        self.world.rank_group.each(check)
        self._note_own_copy(share.source.name, reason)

    def _note_own_copy(self, name: str, reason: NoRoom) -> None:
        fact = f"{name}: each rank keeps its own copy"
        if not any(note.startswith(fact) for note in self.notes):
            self.notes.append(f"{fact}, since a node has no room for a shared one: {reason}")


def _fill_together(wanted: list[PreparedSamples], part: _SharedPart) -> None:
    for samples in wanted:
        if samples.fills_at_start:
            samples.fill_at_start(len(part.local_ranks), part.position)


def _key_of(rows: Rows) -> Hashable:
    """The rows of two ranks are equal or disjoint."""
    return tuple(rows[:1].tolist())


def _pieces(share: Share, rows: Rows) -> list[slice]:
    """Consecutive parts of the rows that divide no row group, because each part would decode all of it."""
    starts = np.arange(0, len(rows), share.chunk_length)
    if share.source.units:
        starts = rows.searchsorted(merged(bounds_of([*share.source.units]), share.chunk_length))
    return [slice(*ends) for ends in pairwise(np.unique([*starts, len(rows)]).tolist())]
