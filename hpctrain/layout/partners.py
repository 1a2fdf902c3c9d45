"""The peers of a rank in each step of an algorithm: arithmetic on ranks, used by the algorithms and by cost estimates.

Binomial trees are used by broadcast and reduce: place 0 is the root, and the parent of a place is the place with its
lowest set bit cleared.

    0 ─┬─ 4 ─┬─ 6 ── 7
       │     └─ 5
       ├─ 2 ── 3
       └─ 1

An exchange among 2^k ranks is a list of k pairs (peer, keeps_low): in step s the rank exchanges halves with `peer`; one
of the two keeps the lower half of the numbers that both have, the other the upper half. Two peers always hold the same
range of numbers, and no two ranks end with the same piece.
"""

from __future__ import annotations

from typing import Any, TypeVar

from hpctrain.layout.segments import SEGMENT_BYTES

Rank = TypeVar("Rank", bound=Any)  # a number, or an array of them for all ranks at once


def power_of_two(size: int) -> int:
    """The largest power of two that is not above `size`, for size >= 1."""
    return 1 << (size.bit_length() - 1)


def steps_to_reach(size: int) -> int:
    """ceil(log2(size)): the number of steps in which a message of one rank can reach `size` ranks."""
    return (size - 1).bit_length()


def passing(first: int, size: int) -> list[int]:
    """The blocks of a ring in the order in which they pass a rank that begins with block `first`."""
    return [(first - step) % size for step in range(size)]


def prefers_ring(size: int, num_bytes: float) -> bool:
    """Whether blocks of `num_bytes` in total go round a ring of `size` ranks, and not by `circulant`.

    A ring sums while it sends, and only to neighbours; up to 3 ranks it needs no more steps. On 4 hosts it is preferred
    above blocks of 16 KiB (`all_reduce/between_nodes.py`). That limit grows with the ring's steps, up to a segment.
    """
    return size <= 3 or num_bytes / size > min(4096 * size, SEGMENT_BYTES)


def circulant(size: int) -> list[tuple[int, int]]:
    """For each step of a reduce-scatter, the distance to the receiver and the number of blocks that it gets."""
    steps = []
    while size > 1:
        steps.append((size - size // 2, size // 2))
        size -= size // 2
    return steps


def parent(place: Rank) -> Rank:
    """The place that `place` > 0 hangs below in a binomial tree."""
    above: Rank = place & (place - 1)
    return above


def children(place: int, size: int) -> list[int]:
    """The children of `place` in a binomial tree of `size` places, the one with the largest subtree first."""
    num_bits = steps_to_reach(size) if place == 0 else (place & -place).bit_length() - 1
    return [place + (1 << bit) for bit in reversed(range(num_bits)) if place + (1 << bit) < size]


def hypercube(rank: Rank, size: int) -> list[tuple[Rank, bool]]:
    """Exchanges with the ranks at distance 1, 2, 4, ..., `size` a power of two. Near peers exchange the most data."""
    distances = [1 << step for step in range(steps_to_reach(size))]
    return [(rank ^ distance, rank & distance == 0) for distance in distances]


def swing(rank: Rank, size: int) -> list[tuple[Rank, bool]]:
    """Exchanges with the ranks at distance 1, -1, 3, -5, 11, ..., `size` a power of two; see `all_reduce/swing.py`."""
    exchange, is_odd = [], rank % 2
    for step in range(steps_to_reach(size)):
        distance = (1 - (-2) ** (step + 1)) // 3
        peer = (rank + distance - 2 * distance * is_odd) % size
        even = rank + (peer - rank) * is_odd
        exchange.append((peer, (even >> (step + 1)) % 2 == is_odd))
    return exchange
