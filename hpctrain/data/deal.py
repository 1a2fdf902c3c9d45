"""Deals the samples of a large table to the ranks, so that each rank holds samples from all over the file.

Each rank has read one range of rows, which is the only way to read a table once. If the ranks also computed these
ranges, a table that is sorted by class would give each rank its own classes. BatchNorm would then remove the difference
between the classes, and the replicas of local SGD would learn different models.

So the ranks exchange their samples once, while they prepare them. A piece travels in log2(ranks) hops, as in Bruck's
all-to-all (IEEE TPDS 8(11), 1997): a rank has few partners, and needs memory for only a piece beside its samples.

    rejected                          reason
    each rank reads its own samples   Every rank would parse or decode the whole file.
    small ranges in turn              A row group of Parquet is decoded whole, and a file may have few.
    an exchange of the stored rows    It needs their memory twice, and ranks may have found different types of targets.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

import numpy as np

from hpctrain.data.order import Indices
from hpctrain.data.partition import ranks_in_deal
from hpctrain.data.rows import DealtRows, Rows
from hpctrain.layout.rank_group import RankGroup

_SEED = 0  # stored runs depend on it

Piece = tuple[np.ndarray, ...]
"""The ids of some samples, followed by arrays with a row for each of them."""


def dealt_ids(length: int, ranks: RankGroup) -> DealtRows:
    """Those of `length` samples that this rank holds after the deal. Not an array, which each batch would search."""
    return DealtRows(length, ranks.size, ranks.rank, _SEED)


def deal_samples(
    read: Callable[[Indices], tuple[np.ndarray, ...]], local_ids: Rows, piece_length: int, ranks: RankGroup
) -> Iterator[Piece]:
    """Yields the samples with this rank's `dealt_ids`, in pieces and in no order. All ranks, to the end.

    `read` returns the arrays of some of `local_ids`, which no other rank has. Its errors are raised on all ranks.
    """
    most_ids = ranks.merged(partial(len, local_ids), max)
    for start in range(0, most_ids, piece_length):
        ids = local_ids[start : start + piece_length]
        yield _send_to_holders((ids, *ranks.each(partial(read, ids))), ranks)


def _send_to_holders(piece: Piece, ranks: RankGroup) -> Piece:
    """A sample makes one hop for each bit in the distance to its rank."""
    hop = 1
    while hop < ranks.size:
        distances = (ranks_in_deal(piece[0], ranks.size, _SEED) - ranks.rank) % ranks.size
        is_sent = distances & hop > 0
        received = ranks.shifted(tuple(array[is_sent] for array in piece), hop)
        piece = tuple(np.concatenate([array[~is_sent], more]) for array, more in zip(piece, received, strict=True))
        hop *= 2
    return piece
