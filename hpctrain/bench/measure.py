"""Measurement of one collective in one group, size after size."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np

from hpctrain.base.formatting import binary_size
from hpctrain.bench.operations import MeasuredOperation, Way, operation
from hpctrain.bench.pattern import Pattern, num_wrong
from hpctrain.bench.race import FEWEST_ROUNDS, Time, race
from hpctrain.collectives.group import Group
from hpctrain.comm.available_memory import free_memory, left_by_ulimit

BUFFERS = 3
"""Memory that a call needs on a rank, in buffers: its own, a copy to receive into, and its part of shared memory."""
HOPELESS, LARGE = 4.0, 2**20
"""An algorithm that took HOPELESS times as long as the fastest at a size of LARGE bytes or more is not measured at
larger sizes, except the first one, which is the reference."""
SHORT = 16 * 2**10
"""Number of bytes below which the time of a call hardly depends on the size; above, it is expected to grow with it."""
SHARE_OF_A_SIZE = 1 / 8
"""Fraction of the whole time for the rounds of one size."""
CALLS_BEFORE_ROUNDS = 3


@dataclass(frozen=True)
class ResultRow:
    """One way to do one collective at one size."""

    operation: str
    way: str
    num_bytes: int
    dtype: str
    reduces: str
    time: Time
    factor: float  # for the bus bandwidth
    num_wrong: int  # number of wrong elements on all ranks

    @property
    def count(self) -> int:
        """Number of elements."""
        return self.num_bytes // np.dtype(self.dtype).itemsize

    @property
    def algbw(self) -> float:
        """Bytes per second."""
        return self.num_bytes / self.time.seconds

    @property
    def busbw(self) -> float:
        """Bytes per second, corrected for the number of ranks as in nccl-tests."""
        return self.algbw * self.factor


@dataclass(frozen=True)
class Effort:
    """How thoroughly to measure: turns of each contender, and about how many seconds in all."""

    repeats: int
    max_seconds: float


def measure(
    group: Group,
    name: str,
    dtype: str,
    sizes: Sequence[int],
    effort: Effort,
    note: Callable[[str], None],
    make: Callable[[MeasuredOperation], MeasuredOperation] = lambda made: made,
) -> Iterator[list[ResultRow]]:
    """The rows of collective `name` at each size, the smallest size first. All ranks of the group.

    `note` is called with a reason for everything that is skipped, equally on all ranks. `make` may change the
    operation.
    """
    started = time.perf_counter()
    fitting = _fitting(group, sizes, note)
    itemsize = np.dtype(dtype).itemsize
    what = make(operation(name, group, dtype, max(fitting, default=0) // itemsize))
    ways = dict(what.ways)
    last: dict[str, float] = {}
    for num_bytes, before in zip(fitting, (0, *fitting), strict=False):
        growth = max(num_bytes, SHORT) / max(before, SHORT)
        expected = growth * sum(last[way] for way in ways if way in last) * (CALLS_BEFORE_ROUNDS + FEWEST_ROUNDS)
        left = _agreed(group, effort.max_seconds - (time.perf_counter() - started))
        if expected > left:
            note(f"from {binary_size(num_bytes)}: skipped, because they would take longer than --max-seconds")
            return
        rows = _at(group, name, what, ways, dtype, num_bytes, effort)
        yield rows
        last = {row.way: row.time.seconds for row in rows}
        best = min(last.values())
        for way in [way for way in list(ways)[1:] if num_bytes >= LARGE and last[way] > HOPELESS * best]:
            del ways[way]
            note(
                f"{way}: skipped for larger sizes, because it takes {last[way] / best:.1f} times as long as the fastest"
            )


def _at(
    group: Group, name: str, what: MeasuredOperation, ways: dict[str, Way], dtype: str, num_bytes: int, effort: Effort
) -> list[ResultRow]:
    """Check the results of every algorithm, then time all of them."""
    buffer = what.allocate(num_bytes // np.dtype(dtype).itemsize)
    wrong = {}
    for way, call in ways.items():
        Pattern.of_rank(group.rank, dtype).fill(buffer)
        group.comm.barrier()  # memory that ranks share is read only once all have written
        wrong[way] = sum(group.comm.gather_objects(num_wrong(call(buffer), what.expected(buffer.size))))
    buffer.fill(0)  # otherwise repeated sums in place would grow without limit
    calls = {way: partial(call, buffer) for way, call in ways.items()}
    times = race(group.comm, calls, effort.repeats, effort.max_seconds * SHARE_OF_A_SIZE)
    return [ResultRow(name, way, num_bytes, dtype, what.reduces, times[way], what.factor, wrong[way]) for way in ways]


def _fitting(group: Group, sizes: Sequence[int], note: Callable[[str], None]) -> list[int]:
    """The sizes for which every node has enough memory."""
    most = min(group.comm.gather_objects(min(free_memory() / group.local_size, left_by_ulimit()) / BUFFERS))
    too_large = [size for size in sizes if size > most]
    if too_large:
        note(
            f"from {binary_size(too_large[0])}: skipped, because {group.local_size} ranks would need "
            f"{binary_size(BUFFERS * too_large[0] * group.local_size)} of this node's memory"
            + " (see ulimit -v)"
            * (BUFFERS * too_large[0] > left_by_ulimit())
        )
    return [size for size in sizes if size <= most]


def _agreed(group: Group, seconds: float) -> float:
    """The value of rank 0."""
    return group.comm.gather_objects(seconds)[0]
