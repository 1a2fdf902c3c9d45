"""Detects divergence: ranks that must have identical weights compare them, and name what differs.

    rank 0   weights, state ── CRC of each array ── one of all ──┐
    rank 1   weights, state ── CRC of each array ── one of all ──┼── the same: continue
    rank 2   weights, state ── CRC of each array ── one of all ──┘   else compare those of each array

Causes of a difference are faulty memory, a faulty network, or code that changes weights on some ranks only. The value
on most ranks is considered correct; on a tie that of the lowest rank. NaNs are compared bitwise, like all numbers.

Bytes sent per rank and comparison: 32 (p-1) if ranks agree. A 32-bit CRC misses one difference in 4e9.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import prod
from typing import Any
from zlib import crc32

import numpy as np

from hpctrain.arrays.library import bits_of, host_buffer, library_of
from hpctrain.arrays.memory_order import axes_in_memory, laid_out
from hpctrain.base.notes import warning
from hpctrain.collectives.all_gather import all_gather
from hpctrain.comm.communicator import Communicator
from hpctrain.comm.rank_ranges import named
from hpctrain.errors import DivergenceError
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.trainable import Trainable

Contents = Mapping[str, Any]
"""Arrays by name: weights, or optimizer state."""


@dataclass(frozen=True)
class Difference:
    """An array that differs between ranks that should have the same.

    Attributes:
        name: of the parameter, or of its optimizer state.
        ranks: those that differ from most.
        source: the lowest rank of those that agree.
        is_everywhere: whether all of these ranks have such an array.
    """

    name: str
    ranks: tuple[int, ...]
    source: int
    is_everywhere: bool


@dataclass(frozen=True)
class Checksums:
    """The CRC of each array of one kind on one rank, and the part of the model that they belong to."""

    part: int
    sums: Mapping[str, int]

    @property
    def summary(self) -> tuple[int, int]:
        """All checksums combined in two numbers."""
        return self.part, crc32(repr(self.sums).encode())


_NOTHING = Checksums(0, {}).summary[1]


class Verification:
    """Compares the replicas of a plan at regular intervals."""

    def __init__(self, plan: Plan, trainable: Trainable, warn: Callable[[str], None]) -> None:
        """`warn` is called on rank 0 with a message for each repair, and once if there is nothing to compare."""
        self._plan = plan
        self._group = plan.axes["data"]
        self._trainable = trainable
        self._warn = warn
        self._act = {"stop": self._stop, "resync": self._resync}[plan.verify_action]
        self._num_steps = 0
        self._is_due = False
        self._has_warned = False  # whether it has warned that no two ranks have the same weights

    def after_step(self) -> None:
        """Compare if it is due; ranks with their own weights wait until their next average.

        All ranks that step together. Raises DivergenceError.
        """
        self._num_steps += 1
        if self._plan.verify_every:
            self._is_due = self._is_due or self._num_steps % self._plan.verify_every == 0
        if self._is_due and self._agree_by_now():
            self._is_due = False
            with self._group.traffic.timed():
                self._compare()

    def _agree_by_now(self) -> bool:
        """Whether ranks should have the same weights now; the same answer on all ranks."""
        sync = self._plan.weight_sync
        return not sync.has_replicas or any(part.stop > part.start for part in sync.common())

    def _compare(self) -> None:
        contents = self._contents()
        mine = [Checksums(part, {name: _crc(array) for name, array in arrays.items()}) for part, arrays in contents]
        comm = self._group.comm
        rows = np.zeros((comm.size, 4), np.int64)
        rows[comm.rank] = [number for checksums in mine for number in checksums.summary]
        all_gather(comm, list(rows))
        if not (self._has_warned or any(_is_held_twice(rows[:, [kind, kind + 1]]) for kind in (0, 2))):
            self._has_warned = True
            if comm.rank == 0:
                self._warn(
                    f"verify_every={self._plan.verify_every} compares nothing: no two ranks hold a copy of the same "
                    f"weights with {self._plan.gradient_sync.description}; "
                    "parallel.gradient_sync=replicated gives each its own"
                )
        if all(_one_sum_for_each_part(rows[:, [kind, kind + 1]]) for kind in (0, 2)):
            return
        everybody = comm.gather_objects(mine)
        differences = [
            list(find_differences({rank: checksums[kind] for rank, checksums in enumerate(everybody)}))
            for kind in (0, 1)
        ]
        self._act(differences, [arrays for _, arrays in contents])

    def _contents(self) -> list[tuple[int, Contents]]:
        """The arrays that this rank has in common with others, in the order of the model: weights and optimizer
        state.
        """
        buckets, sync = self._trainable.buckets, self._plan.weight_sync
        common = sync.common()
        kept = [slice(0, 0)] * len(buckets) if sync.has_replicas else self._trainable.owned
        state = self._trainable.optimizer_state()
        weights, others = {}, {}
        for number, place, name in _in_order_of_model(self._trainable):
            start, stop = max(place.start, common[number].start), min(place.stop, common[number].stop)
            if start < stop:
                weights[name] = buckets[number].weights[start:stop]
            start, stop = max(place.start, kept[number].start), min(place.stop, kept[number].stop)
            if start < stop:
                own = slice(start - place.start, stop - place.start)
                length = place.stop - place.start
                for kind, array in sorted(state.get(name, {}).items()):
                    flat = (laid_out(array, axes_in_memory(array)) if array.ndim > 3 else array).reshape(-1)  # a view
                    others[f"{name} ({kind})"] = flat[own] if len(flat) == length else flat
        return [(crc32(repr(common).encode()), weights), (crc32(repr(kept).encode()), others)]

    def _stop(self, differences: Sequence[Sequence[Difference]], _: Sequence[Contents]) -> None:
        raise DivergenceError(
            f"{self._in_words(differences)}. Memory or the network may be faulty, or code may change weights on "
            "some ranks only. comm.verify_action=resync continues with the values of most ranks"
        )

    def _resync(self, differences: Sequence[Sequence[Difference]], contents: Sequence[Contents]) -> None:
        """Ranks that differ copy the weights and optimizer state of the majority. Nothing else is sent."""
        comm = self._group.comm
        if not all(difference.is_everywhere for its in differences for difference in its):
            self._stop(differences, contents)
        for arrays, its in zip(contents, differences, strict=True):
            for difference in its:
                if comm.rank in (*difference.ranks, difference.source):
                    with host_buffer(bits_of(arrays[difference.name])) as buffer:
                        _pass_on(comm, buffer, difference)
        self._group.barrier()  # ranks that share memory read the weights that one of them received
        if comm.rank == 0:
            self._warn(
                warning(
                    "replicas-resynced",
                    f"{self._in_words(differences)}: they were replaced by the values of most ranks",
                )
            )

    def _in_words(self, differences: Sequence[Sequence[Difference]]) -> str:
        first, *others = [difference for its in differences for difference in its]
        more = f" (and {len(others)} more arrays)" if others else ""
        in_world = self._group.calls.world_ranks
        differing = named(in_world[rank] for rank in first.ranks)
        return (
            f"ranks diverged: after {self._num_steps} steps of this run {first.name}{more} on {differing} "
            f"is not what {named([in_world[first.source]])} holds"
        )


def find_differences(everybody: Mapping[int, Checksums]) -> Iterator[Difference]:
    """The differences between ranks that should have the same part of the model, in the order of the model."""
    for part in dict.fromkeys(checksums.part for checksums in everybody.values()):
        holders = {rank: checksums.sums for rank, checksums in everybody.items() if checksums.part == part}
        for name in dict.fromkeys(name for sums in holders.values() for name in sums):
            found = {rank: sums.get(name) for rank, sums in holders.items()}
            right, _ = Counter(found.values()).most_common(1)[0]  # for equal counts, the first one found
            wrong = tuple(rank for rank, its in found.items() if its != right)
            if wrong:
                yield Difference(name, wrong, min(found.keys() - set(wrong)), None not in found.values())


def _one_sum_for_each_part(rows: np.ndarray) -> bool:
    """Whether ranks with the same part have the same checksum; rows of (part, sum)."""
    return len(np.unique(rows, axis=0)) == len(np.unique(rows[:, 0]))


def _is_held_twice(rows: np.ndarray) -> bool:
    """Whether several ranks have the same arrays."""
    parts = rows[rows[:, 1] != _NOTHING, 0]
    return len(np.unique(parts)) < len(parts)


def _in_order_of_model(trainable: Trainable) -> Iterator[tuple[int, slice, str]]:
    """Bucket, position and name of each parameter; the last bucket has the first ones."""
    for number, bucket in reversed([*enumerate(trainable.buckets)]):
        for (start, shape), name in reversed([*zip(bucket.places, bucket.names, strict=True)]):
            yield number, slice(start, start + prod(shape)), name


def _pass_on(comm: Communicator, buffer: np.ndarray, difference: Difference) -> None:
    if comm.rank != difference.source:
        comm.recv(buffer, difference.source)
        return
    for rank in difference.ranks:
        comm.send(buffer, rank)


def _crc(array: Any) -> int:
    bits = bits_of(array)
    view = library_of(bits).view(bits)
    return crc32((library_of(bits).to_host(bits) if view is None else view).data)
