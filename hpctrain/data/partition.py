"""Which samples a rank holds: pure functions of the length, the number of ranks and a seed.

For any length and any number of ranks the parts are disjoint and together complete; a part may be empty. Each function
returns the ascending ids that `rank` holds, and raises ValueError unless 0 <= rank < ranks.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpctrain.data.order import Indices, Purpose, SampleOrder, is_sorted, keyed_order
from hpctrain.data.rows import DealtRows, RowRange, hashed
from hpctrain.layout.blocks import block


def by_range(length: int, ranks: int, rank: int) -> RowRange:
    """Contiguous parts whose sizes differ by at most one: efficient for files that are read sequentially."""
    part = block(length, ranks, rank)
    return RowRange(part.start, part.stop)


def by_random(length: int, ranks: int, rank: int, seed: int, order: SampleOrder = "auto") -> Indices:
    """Random parts whose sizes differ by at most one: useful for sorted data, for example sorted by class."""
    return np.sort(keyed_order(length, Purpose.PARTITION, seed, order=order)[block(length, ranks, rank)])


def by_hash(length: int, ranks: int, rank: int, seed: int, order: SampleOrder = "auto") -> Indices:
    """Parts given by a hash: a sample stays on its rank when samples are appended, except across `MOST_SORTED`.

    Up to there each id is hashed, and sizes vary randomly. Above, the parts are those of `by_deal`.
    """
    block(length, ranks, rank)  # checks the arguments
    if is_sorted(length, order):
        return np.flatnonzero(hashed(np.arange(length), seed, ranks) == rank)
    return by_deal(length, ranks, rank, seed)


def by_deal(length: int, ranks: int, rank: int, seed: int) -> Indices:
    """Each `ranks` consecutive ids are dealt to all ranks, so a rank finds its own without a look at the others."""
    block(length, ranks, rank)  # checks the arguments
    return DealtRows(length, ranks, rank, seed)[:]


def ranks_in_deal(ids: Indices, ranks: int, seed: int) -> Indices:
    """The rank to which `by_deal` gives each of these ids."""
    return np.asarray((ids - hashed(ids // ranks, seed, ranks)) % ranks)


def by_units(lengths: Sequence[int], ranks: int, rank: int) -> RowRange:
    """Contiguous parts that never divide a unit, such as a Parquet row group; `lengths` are the samples in each unit.

    A unit belongs to the rank whose equal share contains its middle, so a part differs from an equal share by at most
    one unit.
    """
    block(0, ranks, rank)  # checks the arguments
    return RowRange(*unit_bounds(lengths, ranks)[rank : rank + 2].tolist())


def unit_bounds(lengths: Sequence[int], ranks: int) -> Indices:
    """Where the parts of `by_units` begin and end, (ranks + 1,)."""
    bounds = np.cumsum([0, *lengths], dtype=np.int64)
    owners = (bounds[:-1] + bounds[1:]) * ranks // max(2 * int(bounds[-1]), 1)
    return np.asarray(bounds[owners.searchsorted(np.arange(ranks + 1))])
