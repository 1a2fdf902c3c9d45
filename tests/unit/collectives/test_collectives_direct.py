"""Direct algorithms for short arrays, and their choice for communication in the background."""

from __future__ import annotations

from functools import reduce

import numpy as np
import pytest
from support.threads_world import SIZES, run

from hpctrain.collectives import direct
from hpctrain.comm.background import Channel
from hpctrain.comm.communicator import Communicator
from hpctrain.comm.communicator import run as run_steps
from hpctrain.comm.operation import Op
from hpctrain.layout.segments import SEGMENT_BYTES
from hpctrain.strategies.averaging import BackgroundCollectives


def numbers(length: int, *seed: int) -> np.ndarray:
    return np.random.default_rng(seed).standard_normal(length).astype(np.float32)


@pytest.mark.parametrize("rendezvous", [False, True])
@pytest.mark.parametrize("size", SIZES)
def test_all_ranks_get_the_bits_of_the_mean_in_rank_order(size: int, rendezvous: bool) -> None:
    lengths = 0, 1, size + 1, 101

    def means(comm: Communicator) -> list[np.ndarray]:
        arrays = [numbers(length, comm.rank) for length in lengths]
        for array in arrays:
            run_steps(direct.all_reduce_steps(comm, array, Op.MEAN))
        return arrays

    for found in run(size, means, rendezvous):
        for length, mean in zip(lengths, found, strict=True):
            np.testing.assert_array_equal(mean, reduce(np.add, (numbers(length, rank) for rank in range(size))) / size)


@pytest.mark.parametrize("rendezvous", [False, True])
@pytest.mark.parametrize("size", [2, 3, 5])
def test_an_all_to_all_works_if_only_some_ranks_have_short_blocks(size: int, rendezvous: bool) -> None:
    def sent(source: int, dest: int) -> np.ndarray:
        return numbers(SEGMENT_BYTES // 4 if source % 2 else dest, source, dest)

    def exchange(comm: Communicator) -> None:
        outgoing = [sent(comm.rank, dest) for dest in range(size)]
        assert direct.suits(comm, outgoing) == (comm.rank % 2 == 0)
        incoming = [np.empty_like(sent(source, comm.rank)) for source in range(size)]
        run_steps(BackgroundCollectives(Channel(comm, 0)).all_to_all(outgoing, incoming))
        for source, block in enumerate(incoming):
            np.testing.assert_array_equal(block, sent(source, comm.rank))

    run(size, exchange, rendezvous)


@pytest.mark.parametrize(("length", "at_once"), [(1000, 3), (SEGMENT_BYTES // 4 + 1, 1)])
def test_only_a_short_mean_is_sent_to_all_ranks_before_the_first_wait(length: int, at_once: int) -> None:
    def destinations(comm: Communicator) -> set[int]:
        channel, seen = Channel(comm, 0), set()
        isend = channel.isend
        channel.isend = lambda buffer, dest, tag=0: seen.add(dest) or isend(buffer, dest, tag)
        array = np.full(length, comm.rank, np.float32)
        steps = BackgroundCollectives(channel).mean(array)
        awaited = next(steps)
        before = set(seen)
        awaited.wait()
        run_steps(steps)
        assert (array == 1.5).all()
        return before

    assert [len(its) for its in run(4, destinations)] == [at_once] * 4
