"""Short blocks take a logarithmic number of steps, long ones a ring; results and bytes are the same."""

from __future__ import annotations

from math import ceil, log2

import numpy as np
import pytest
from support.message_trace import MessageTrace, TracingCommunicator
from support.threads_world import SIZES, run
from support.wire_bytes import wire_bytes

from hpctrain.collectives import array_steps, by_size
from hpctrain.comm.communicator import Communicator
from hpctrain.comm.communicator import run as run_steps
from hpctrain.comm.operation import Op
from hpctrain.compress.half import Bf16, Fp16, Half
from hpctrain.strategies.averaging import BackgroundCollectives


def traced_mean(size: int, length: int) -> list[MessageTrace]:
    def on_rank(comm: Communicator) -> MessageTrace:
        tracing, array = TracingCommunicator(comm), np.arange(length) + 2.0**comm.rank
        run_steps(by_size.all_reduce_steps(tracing, array, Op.MEAN))
        np.testing.assert_array_equal(array, (size * np.arange(length) + 2.0**size - 1) / size)
        return tracing.trace

    return run(size, on_rank, rendezvous=True)


@pytest.mark.parametrize("length", [0, 3, 101])
@pytest.mark.parametrize("size", SIZES)
def test_a_short_mean_sends_the_bytes_of_a_ring_in_logarithmic_steps(size: int, length: int) -> None:
    traces = traced_mean(size, length)
    assert max(trace.steps for trace in traces) == 2 * ceil(log2(size))
    assert sum(trace.bytes_sent for trace in traces) == 2 * (size - 1) * 8 * length


def test_a_long_mean_only_sends_to_the_next_rank() -> None:
    assert [{message.dest for message in trace.messages} for trace in traced_mean(4, 10_000)] == [{1}, {2}, {3}, {0}]


@pytest.mark.parametrize("dtype", ["f4", "U3"])
@pytest.mark.parametrize("size", [1, 3, 4, 13])
def test_arrays_of_different_lengths_are_gathered_in_logarithmic_steps(size: int, dtype: str) -> None:
    arrays = [np.full((rank % 3, 2), rank).astype(dtype) for rank in range(size)]

    def on_rank(comm: Communicator) -> int:
        tracing = TracingCommunicator(comm)
        np.testing.assert_array_equal(array_steps.all_gather(tracing, arrays[comm.rank]).run(), np.concatenate(arrays))
        parts = [np.full(rank % 3, comm.rank) for rank in range(size)]
        run_steps(by_size.all_gather_parts_steps(comm, parts))
        assert [part.tolist() for part in parts] == [[rank] * (rank % 3) for rank in range(size)]
        return tracing.trace.steps

    assert max(run(size, on_rank, rendezvous=True)) == 2 * ceil(log2(size))


@pytest.mark.parametrize(("half", "precision"), [(Bf16(), 2**-8), (Fp16(), 2**-11)])
def test_many_ranks_average_sixteen_bits_in_logarithmic_steps_and_lose_nothing(half: Half, precision: float) -> None:
    """The sum of any three of these numbers is too large for fp16."""
    size, length = 37, 100
    values = np.random.default_rng(0).uniform(30_000, 60_000, (size, length))

    def on_rank(comm: Communicator) -> tuple[np.ndarray, np.ndarray, MessageTrace]:
        tracing, owed, mean = TracingCommunicator(comm), values[comm.rank].copy(), np.empty(length)
        run_steps(half.average(owed, mean, BackgroundCollectives(tracing)))
        return mean, owed, tracing.trace

    means, errors, traces = zip(*run(size, on_rank, rendezvous=True), strict=True)
    assert len({mean.tobytes() for mean in means}) == 1
    np.testing.assert_allclose(means[0], values.mean(0), rtol=7 * precision)  # rounded at most 7 times
    np.testing.assert_allclose(means[0] + np.mean(errors, 0), values.mean(0), rtol=1e-13)
    assert max(trace.steps for trace in traces) == 12
    assert sum(trace.bytes_sent for trace in traces) == wire_bytes(half, length, 8, size)
