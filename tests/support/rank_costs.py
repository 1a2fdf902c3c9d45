"""The steps, messages and bytes of each collective on each rank, in closed form. Tests compare real runs with them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from hpctrain.layout.blocks import blocks
from hpctrain.layout.partners import children, hypercube, parent, power_of_two, steps_to_reach, swing
from hpctrain.layout.segments import num_segments


@dataclass(frozen=True)
class Cost:
    """Cost of a collective on one rank.

    Attributes:
        steps: number of steps until this rank is done.
        messages: number of messages that it sends.
        bytes_sent: total size of these messages.
    """

    steps: int
    messages: int
    bytes_sent: int


def cost(name: str, rank: int, size: int, length: int, itemsize: int) -> Cost:
    """Cost of algorithm `name` on rank `rank` of `size`, for a buffer of `length` elements of `itemsize` bytes.

    An algorithm that works on a block for each rank has those of `layout.blocks`. A broadcast has rank 0 as its root.
    """
    return _OF_RANK[name](rank, size, length, itemsize)


def reduce_scatter(rank: int, lengths: Sequence[int], itemsize: int) -> Cost:
    """The ring reduce-scatter of blocks of these lengths, one for each rank."""
    return _all_but(rank, lengths, itemsize)


def all_gather(rank: int, lengths: Sequence[int], itemsize: int) -> Cost:
    """The ring all-gather of blocks of these lengths, one for each rank."""
    return _all_but((rank + 1) % len(lengths), lengths, itemsize)


def all_to_all(rank: int, lengths: Sequence[int], itemsize: int) -> Cost:
    """The pairwise exchange of a rank whose outgoing blocks have these lengths."""
    others = len(lengths) - 1
    return Cost(others, others, (sum(lengths) - lengths[rank]) * itemsize)


def _all_but(one: int, lengths: Sequence[int], itemsize: int) -> Cost:
    """Every block except `one` is passed on in a separate step."""
    passed = [length for place, length in enumerate(lengths) if place != one]
    return Cost(len(passed), sum(num_segments(length, itemsize) for length in passed), sum(passed) * itemsize)


def _even(blockwise: Callable[[int, Sequence[int], int], Cost]) -> Callable[[int, int, int, int], Cost]:
    """For a buffer that is divided into blocks as evenly as possible."""

    def of_rank(rank: int, size: int, length: int, itemsize: int) -> Cost:
        return blockwise(rank, [cut.stop - cut.start for cut in blocks(length, size)], itemsize)

    return of_rank


def _naive(rank: int, size: int, length: int, itemsize: int) -> Cost:
    others = size - 1
    if rank == 0:
        return Cost(2 * others, others, others * length * itemsize)
    return Cost(others + rank, 1, length * itemsize)


def _ring(rank: int, size: int, length: int, itemsize: int) -> Cost:
    first = _even(reduce_scatter)(rank, size, length, itemsize)
    second = _even(all_gather)(rank, size, length, itemsize)
    return Cost(first.steps + second.steps, first.messages + second.messages, first.bytes_sent + second.bytes_sent)


def _folded(core: Callable[[int, int, int, int], Cost]) -> Callable[[int, int, int, int], Cost]:
    """With the ranks beyond a power of two folded into the first ones (`all_reduce/fold.py`)."""

    def of_rank(rank: int, size: int, length: int, itemsize: int) -> Cost:
        core_size = power_of_two(size)
        inside = core(rank % core_size, core_size, length, itemsize)
        if rank >= core_size:
            return Cost(inside.steps + 2, 1, length * itemsize)
        has_partner = rank + core_size < size
        return Cost(
            inside.steps + (size > core_size) + has_partner,
            inside.messages + has_partner,
            inside.bytes_sent + has_partner * length * itemsize,
        )

    return of_rank


def _recursive_doubling(rank: int, size: int, length: int, itemsize: int) -> Cost:
    steps = steps_to_reach(size)
    return Cost(steps, steps, steps * length * itemsize)


def _halving(exchange: Callable[[int, int], list[tuple[int, bool]]]) -> Callable[[int, int, int, int], Cost]:
    """Halves are sent away, then pieces are passed on with doubling sizes (`all_reduce/halving.py`)."""

    def of_rank(rank: int, size: int, length: int, itemsize: int) -> Cost:
        steps, sent, kept = 0, 0, length
        for _, keeps_low in exchange(rank, size):
            low = kept // 2
            given, kept = (kept - low, low) if keeps_low else (low, kept - low)
            steps, sent = steps + 2, sent + given + kept
        return Cost(steps, steps, sent * itemsize)

    return of_rank


def _tree(rank: int, size: int, length: int, itemsize: int) -> Cost:
    below = len(children(rank, size))
    messages = below + (rank > 0)
    return Cost(steps_to_reach(size) + _served(rank, size) + below, messages, messages * length * itemsize)


def _binomial(rank: int, size: int, length: int, itemsize: int) -> Cost:
    below = len(children(rank, size))
    return Cost(_served(rank, size) + below, below, below * length * itemsize)


def _served(place: int, size: int) -> int:
    """The step of a binomial broadcast in which `place` gets the numbers; 0 for the root."""
    if place == 0:
        return 0
    return _served(parent(place), size) + children(parent(place), size).index(place) + 1


def _chain(rank: int, size: int, length: int, itemsize: int) -> Cost:
    passes_on = rank + 1 < size
    return Cost(rank + passes_on, passes_on * num_segments(length, itemsize), passes_on * length * itemsize)


_OF_RANK = {
    "naive": _naive,
    "ring": _ring,
    "recursive_doubling": _folded(_recursive_doubling),
    "rabenseifner": _folded(_halving(hypercube)),
    "swing": _folded(_halving(swing)),
    "tree": _tree,
    "reduce_scatter": _even(reduce_scatter),
    "all_gather": _even(all_gather),
    "all_to_all": _even(all_to_all),
    "broadcast_binomial": _binomial,
    "broadcast_chain": _chain,
}
