"""Ranks of a node wait for each other: all for all, or all for the first."""

from __future__ import annotations

from collections.abc import Callable
from functools import reduce
from math import prod

import numpy as np
import pytest

from hpctrain import Group, Op
from hpctrain.collectives.node_barrier import SLOT_BYTES, NodeBarrier
from hpctrain.errors import CommunicationError

ROUNDS = 300
Meet = Callable[[NodeBarrier, int, int, Callable[[], None]], None]


def meet(barrier: NodeBarrier, rank: int, fingerprint: int, work: Callable[[], None]) -> None:
    """All for all; the first rank then does the work, and they meet again."""
    barrier.wait(fingerprint)
    if rank == 0:
        work()
    barrier.wait()


def lead(barrier: NodeBarrier, rank: int, fingerprint: int, work: Callable[[], None]) -> None:
    if rank == 0:
        barrier.lead(fingerprint, work)
    else:
        barrier.follow(fingerprint)


@pytest.mark.parametrize("together", [meet, lead])
@pytest.mark.parametrize("num_spins", [0, 20])
def test_all_have_come_before_the_work_and_see_it_afterwards(group: Group, together: Meet, num_spins: int) -> None:
    barrier = NodeBarrier(group.node_comm, num_spins)
    rounds = [segment.view(np.int64) for segment in group.node_comm.shared_memory(8, "a test")]
    total = group.node_comm.shared_memory(8, "a test")[0].view(np.int64)
    for number in range(ROUNDS):
        rounds[group.local_rank][0] = number + group.local_rank

        def add_up() -> None:
            total[0] = sum(int(one[0]) for one in rounds)

        together(barrier, group.local_rank, number, add_up)
        assert total[0] == sum(number + rank for rank in range(group.local_size))
        barrier.wait()


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("together", [meet, lead])
def test_who_comes_for_something_else_is_told_and_so_is_everybody(group: Group, together: Meet) -> None:
    barrier = NodeBarrier(group.node_comm, 0)
    done: list[int] = []
    for odd in range(group.local_size):
        with pytest.raises(CommunicationError, match="have called different collectives"):
            together(barrier, group.local_rank, int(group.local_rank == odd), lambda: done.append(0))
        together(barrier, group.local_rank, 7, lambda: done.append(1))
    assert done == ([1] * group.local_size if group.local_rank == 0 else [])


@pytest.mark.mpi(min_size=2)
def test_who_meets_while_others_are_led_is_told_and_so_is_everybody(group: Group) -> None:
    barrier = NodeBarrier(group.node_comm, 0)
    for odd in range(group.local_size):
        together, fingerprint = (meet, 1) if group.local_rank == odd else (lead, 2)
        with pytest.raises(CommunicationError, match="have called different collectives"):
            together(barrier, group.local_rank, fingerprint, lambda: None)
        barrier.wait(3)


@pytest.mark.mpi(min_size=2)
def test_nobody_waits_for_work_that_has_failed(group: Group) -> None:
    def fail() -> None:
        raise ZeroDivisionError

    barrier = NodeBarrier(group.node_comm, 0)
    with pytest.raises(ZeroDivisionError if group.local_rank == 0 else CommunicationError):
        lead(barrier, group.local_rank, 1, fail)
    lead(barrier, group.local_rank, 2, lambda: None)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("num_spins", [0, 20])
@pytest.mark.parametrize("op", list(Op))
def test_a_sum_within_the_barrier_has_the_bits_of_one_in_rank_order(group: Group, op: Op, num_spins: int) -> None:
    """Other barriers in between change the slot that comes next."""
    barrier, size = NodeBarrier(group.node_comm, num_spins, slot_bytes=SLOT_BYTES), group.local_size
    shapes = [(), (0,), (1,), (3, 5), (SLOT_BYTES // 4,)]
    sums = [barrier.with_sum(number, prod(shape), np.dtype(np.float32), op) for number, shape in enumerate(shapes)]
    for number in range(ROUNDS // 3):
        shape, all_reduce = shapes[number % len(shapes)], sums[number % len(shapes)]
        parts = np.random.default_rng(number).standard_normal((size, *shape), np.float32)
        expected = np.array(reduce(op.ufunc, parts))
        op.finish(expected, size)
        mine = np.array(parts[group.local_rank])
        all_reduce(mine)
        assert mine.tobytes() == expected.tobytes()
        if number % 3 == 0:
            lead(barrier, group.local_rank, 9, lambda: None)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("num_spins", [0, 20])
def test_a_sum_that_meets_another_call_raises_on_all_and_changes_nothing(group: Group, num_spins: int) -> None:
    barrier = NodeBarrier(group.node_comm, num_spins, slot_bytes=SLOT_BYTES)
    all_reduce = barrier.with_sum(1, 3, np.dtype(np.float64), Op.SUM)
    for odd in range(group.local_size):
        mine = np.ones(3)
        with pytest.raises(CommunicationError, match="have called different collectives"):
            barrier.wait(2) if group.local_rank == odd else all_reduce(mine)
        assert mine.tolist() == [1, 1, 1]
        all_reduce(mine)
        assert mine.tolist() == [group.local_size] * 3
