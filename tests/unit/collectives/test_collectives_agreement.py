"""Ranks learn whether all of them make the same call, at world sizes 1 to 16."""

from __future__ import annotations

import numpy as np
import pytest
from support.threads_world import SIZES, run

from hpctrain.collectives.agreement import (
    SHORT_BYTES,
    DifferentCallsError,
    MatchedMessages,
    are_equal,
    fingerprint,
    matched_all_reduce,
    moments,
    require_same_call,
)
from hpctrain.collectives.group import Group
from hpctrain.comm.communicator import Communicator
from hpctrain.comm.communicator import run as complete
from hpctrain.comm.operation import Op
from hpctrain.comm.rank_ranges import named


@pytest.mark.parametrize("rendezvous", [False, True])
@pytest.mark.parametrize("size", SIZES)
def test_all_ranks_learn_whether_one_makes_another_call(size: int, rendezvous: bool) -> None:
    """Its array may have another length. Arrays are only combined where all calls are the same."""

    def all_cases(comm: Communicator) -> None:
        messages = MatchedMessages()
        for odd in (None, 0, size - 1, None):
            for length in (0, 1, SHORT_BYTES // 8, 5):
                is_odd = comm.rank == odd
                short = np.full(length // 2 + 1 if is_odd else length, comm.rank + 1.0)
                agreed = complete(matched_all_reduce(comm, 7 + is_odd, short, Op.SUM, messages))
                assert agreed == (odd is None or size == 1)
                np.testing.assert_array_equal(short, sum(range(size + 1)) if agreed else comm.rank + 1.0)

    run(size, all_cases, rendezvous)


@pytest.mark.parametrize("size", SIZES[1:])
def test_all_ranks_are_told_who_calls_what(size: int) -> None:
    """Also of an array that only one rank has, and of a description of any length."""
    odd, long_call = size - 1, "broadcast in /home/jörg/" + "deep/" * 100

    def on_rank(comm: Communicator) -> str:
        steps = (
            require_same_call(comm, long_call, np.ones(9)) if comm.rank == odd else require_same_call(comm, "barrier")
        )
        with pytest.raises(DifferentCallsError) as difference:
            complete(steps)
        complete(require_same_call(comm, "afterwards they can agree again"))
        return str(difference.value)

    problem = "ranks have called different collectives, or with arrays of different size or type"
    message = f"{problem}: {named(range(odd))}: barrier; rank {odd}: {long_call}"
    assert run(size, on_rank) == [message] * size


def test_fingerprints_tell_calls_apart() -> None:
    calls = [("a",), ("b",), ("a", 0), ("a", 1, 2), ("a", 2, 1)]
    assert len({fingerprint(*call) for call in calls}) == len(calls)
    assert fingerprint("a", np.int64(3)) == fingerprint("a", 3)


@pytest.mark.parametrize("size", [1, 2, 3])
def test_a_group_compares_each_number(size: int) -> None:
    def on_rank(comm: Communicator) -> list[bool]:
        return Group(comm).all_equal(-(2**63), comm.rank, 2**63 - 1, -comm.rank)

    assert run(size, on_rank) == [[True, size == 1, True, size == 1]] * size


@pytest.mark.parametrize("num_ranks", [2, 3, 10_000])
@pytest.mark.parametrize("checksum", [0, 12_345, 2**16 - 2])
def test_moments_reveal_one_checksum_that_is_off_by_one(num_ranks: int, checksum: int) -> None:
    others = (num_ranks - 1) * np.array(moments(checksum), np.float64)
    assert are_equal(num_ranks, (others + moments(checksum)).tolist())
    assert not are_equal(num_ranks, (others + moments(checksum + 1)).tolist())
