"""Do all ranks make the same call? They compare its fingerprint, and exchange descriptions only if that differs.

Every collective begins with this comparison. The fingerprint travels with what the ranks exchange first anyway:

    on one node       in the word with which a rank arrives at the barrier (`node_barrier.py`, `node_collectives.py`)
    by messages       in front of a short array, which is combined on the way (`matched_all_reduce`)

`Group.check_calls()` adds the calling line, with `require_same_call`. Numbers, such as checksums of samples, are
compared by `Group.all_equal`; or without any message, by adding their `moments` to an array that is summed anyway.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from hashlib import blake2b
from typing import Any

import numpy as np

from hpctrain.collectives.all_gather import all_gather_text_steps
from hpctrain.collectives.bounded_cache import BoundedCache
from hpctrain.comm.communicator import Communicator, Steps
from hpctrain.comm.operation import Combination, Op
from hpctrain.comm.rank_ranges import listed_by_rank
from hpctrain.errors import CommunicationError
from hpctrain.layout.partners import power_of_two

SHORT_BYTES = 64 * 1024
"""Maximum size of an array that travels with a fingerprint."""

DIFFERENT = 0
"""The fingerprint of a rank that knows that calls differ."""

NO_ARRAY = np.empty(0, np.uint8)
"""To compare calls only."""

_PROBLEM = "ranks have called different collectives, or with arrays of different size or type"
_HEADER_BYTES = 16  # for a fingerprint of 8 bytes, and so that complex numbers behind it are aligned
_MOST_KINDS = 64  # maximum number of cached dtypes and lengths
_ROUNDING = 1e-14  # relative error of products of moments; a real difference of 16-bit checksums is larger


class DifferentCallsError(CommunicationError):
    """Ranks have called different collectives. All of them get this error, before any array has changed."""

    is_vague = True  # a rank that has read divided weights alone can say so

    @classmethod
    def between(cls, calls: Sequence[str], problem: str = _PROBLEM) -> DifferentCallsError:
        """The error that names the call of each rank."""
        return cls(f"{problem}: {listed_by_rank(enumerate(calls))}")

    @classmethod
    def of_fingerprints(cls) -> DifferentCallsError:
        """The error of ranks that cannot exchange their calls, because each has only computed a fingerprint."""
        return cls(
            f"{_PROBLEM}, or different parts of shared arrays; "
            "Group.check_calls() makes them name the call of each rank"
        )


def fingerprint(description: str, *numbers: int) -> int:
    """A hash of what must be the same on all ranks: int64, never DIFFERENT."""
    return hash((_digest(description), numbers)) or 1  # Python's hash of integers is the same in every process


@lru_cache
def _digest(text: str) -> int:
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest())


def all_reduce_fingerprint(num_bytes: int, dtype: np.dtype[Any], op: Op) -> int:
    """The `fingerprint` of an all-reduce."""
    return fingerprint("all_reduce", num_bytes, dtype.num, op.index)


def require_same_call(
    comm: Communicator, call: str, short: np.ndarray = NO_ARRAY, op: Combination = Op.SUM, problem: str = _PROBLEM
) -> Steps[None]:
    """Wait until all ranks have come with the same description of their `call`. All ranks.

    Their `short` arrays are combined as in `matched_all_reduce`. Raises DifferentCallsError with `problem` and the
    call of each rank.
    """
    if not (yield from matched_all_reduce(comm, fingerprint(call), short, op)):
        raise DifferentCallsError.between((yield from all_gather_text_steps(comm, call)), problem)


def moments(*numbers: float) -> list[float]:
    """Two terms for each number, whose sums over ranks let `are_equal` tell whether all ranks have the same number."""
    return [term for number in numbers for term in (number, number * number)]


def are_equal(num_ranks: float, sums: Sequence[float], tolerance: float = _ROUNDING) -> bool:
    """Whether all ranks had the same number, given the `sums` of their `moments`: then its variance is 0.

    `tolerance` is the square of the relative difference that is accepted.
    """
    total, squares = sums
    return abs(num_ranks * squares - total * total) <= tolerance * total * total


class _Message:
    """A message in `room`, which any fits into: one that arrives may be longer or shorter, if the calls differ."""

    def __init__(self, room: np.ndarray, like: np.ndarray) -> None:
        """For 1-D arrays like this one."""
        self.room = room
        self.whole = room[: _HEADER_BYTES + like.nbytes]
        self.fingerprint = room[:8].view(np.int64).data
        self.numbers = self.whole[_HEADER_BYTES:].view(like.dtype)


class MatchedMessages:
    """Memory for the messages of `matched_all_reduce`, for one call at a time."""

    def __init__(self) -> None:
        self._rooms = np.empty((2, _HEADER_BYTES + SHORT_BYTES), np.uint8)
        self._made: BoundedCache[tuple[np.dtype[Any], int], tuple[_Message, _Message]] = BoundedCache(_MOST_KINDS)

    def like(self, short: np.ndarray) -> tuple[_Message, _Message]:
        """The message of this rank and that of another, for 1-D arrays of this dtype and length; created once."""
        kind = short.dtype, short.size
        messages = self._made.get(kind)
        if messages is None:
            mine, other = self._rooms
            messages = self._made[kind] = _Message(mine, short), _Message(other, short)
        return messages


def matched_all_reduce(
    comm: Communicator,
    call: int,
    short: np.ndarray = NO_ARRAY,
    op: Combination = Op.SUM,
    messages: MatchedMessages | None = None,
) -> Steps[bool]:
    """Combine the `short` array of all ranks, in place; returns whether all have the same `call`. All ranks.

        message   [ fingerprint | short array ]

    Ranks combine such messages by recursive doubling (`all_reduce/recursive_doubling.py`). Two fingerprints that differ
    become DIFFERENT, and so do all that are combined with it. Messages of different calls may have different lengths.

    `call` is the `fingerprint`, which covers length and dtype of `short`: 1-D, with at most SHORT_BYTES. If it differs,
    arrays are unchanged. `messages` is memory to use, by default new one.

    Steps: log2 p; 2 more if p is not a power of two. Bytes sent per rank and step: 16, and the array.
    """
    mine, other = (messages or MatchedMessages()).like(short)
    mine.fingerprint[0] = call
    mine.numbers[...] = short
    rank, core_size = comm.rank, power_of_two(comm.size)
    if rank >= core_size:  # this rank folds into another one; see `all_reduce/fold.py`
        yield comm.isend(mine.whole, rank - core_size)
        yield comm.irecv(mine.room, rank - core_size, at_least=_HEADER_BYTES)
    else:
        partner, distance = rank + core_size, 1
        if partner < comm.size:
            yield comm.irecv(other.room, partner, at_least=_HEADER_BYTES)
            _combine(mine, other, op)
        while distance < core_size:
            peer = rank ^ distance
            departure = comm.isend(mine.whole, peer)  # first: it is on its way while the receive starts
            yield comm.irecv(other.room, peer, at_least=_HEADER_BYTES)
            yield departure
            if peer < rank:  # both put the lower rank first, so that all ranks get the same bits
                mine, other = other, mine
            _combine(mine, other, op)
            distance *= 2
        if partner < comm.size:
            yield comm.isend(mine.whole, partner)
    if mine.fingerprint[0] == DIFFERENT:
        return False
    short[...] = mine.numbers
    return True


def _combine(into: _Message, other: _Message, op: Combination) -> None:
    if into.fingerprint[0] != other.fingerprint[0] or into.fingerprint[0] == DIFFERENT:
        into.fingerprint[0] = DIFFERENT
    elif into.numbers.size:
        op.combine(into.numbers, other.numbers)
