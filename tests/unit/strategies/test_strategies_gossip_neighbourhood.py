"""Rounds of gossip in worlds of threads, which deadlock where a real one might; sums against the formula in NumPy."""

from __future__ import annotations

import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.message_trace import TracingCommunicator
from support.threads_world import run

from hpctrain.collectives.combine import BLOCK_BYTES
from hpctrain.comm.communicator import Communicator
from hpctrain.layout.gossip_graphs import PERIODIC
from hpctrain.layout.mixing import Mixing
from hpctrain.layout.segments import SEGMENT_BYTES
from hpctrain.parallel.data.route import Route
from hpctrain.strategies.gossip.neighbourhood import Neighbourhood, Received, add_differences, weigh

SEED = 5
TOPOLOGIES = [*PERIODIC, "random_matching"]


def start_of(rank: int, length: int = 50) -> np.ndarray:
    return np.random.default_rng(rank).standard_normal(length)


def after_rounds(topology: str, size: int, num_rounds: int) -> np.ndarray:
    """What all ranks hold after each round, (num_rounds + 1, size, 50), with sends that are not buffered."""

    def work(comm: Communicator) -> list[np.ndarray]:
        near = Neighbourhood(Route(comm), Mixing.of(topology, size, SEED))
        values, found = start_of(comm.rank), [start_of(comm.rank)]
        for _ in range(num_rounds):
            add_differences(values, values, near.exchange(values))
            near.advance()
            found.append(values.copy())
        assert near.round[0] == num_rounds
        return found

    return np.stack(run(size, work, rendezvous=True), axis=1)


@pytest.mark.parametrize("size", [1, 2, 3, 5, 8])
@pytest.mark.parametrize("topology", TOPOLOGIES)
def test_each_round_multiplies_by_the_matrix(topology: str, size: int) -> None:
    if topology == "hypercube" and size & (size - 1):
        return
    mixing = Mixing.of(topology, size, SEED)
    found = after_rounds(topology, size, 5)
    for round in range(5):
        np.testing.assert_allclose(found[round + 1], mixing.matrix(round) @ found[round], atol=1e-13)
    np.testing.assert_allclose(found.sum(axis=1), [found[0].sum(axis=0)] * 6, atol=1e-13)


def distances(values: np.ndarray) -> np.ndarray:
    """Of each round: the root of the mean over ranks of the squared distance from the mean."""
    return np.sqrt(np.square(values - values.mean(axis=1, keepdims=True)).sum(axis=2).mean(axis=1))


@pytest.mark.quick_cases(6)
@pytest.mark.parametrize("size", [3, 5, 6, 7, 8, 16])
@pytest.mark.parametrize("topology", PERIODIC)
def test_distances_shrink_by_the_second_eigenvalue(topology: str, size: int) -> None:
    """Over whole periods, when the fast parts are gone, and before rounding is all that is left."""
    if topology == "hypercube" and size & (size - 1):
        return
    mixing = Mixing.of(topology, size)
    expected, period = mixing.contraction(), mixing.period
    if expected < 1e-6:  # ranks agree after a period
        assert distances(after_rounds(topology, size, period))[-1] < 1e-14
        return
    later = min(48, int(math.log(1e-11, expected))) // period * period
    late = later // period // 2 * period
    found = distances(after_rounds(topology, size, later))
    assert (found[later] / found[late]) ** (1 / (later - late)) == pytest.approx(expected, rel=0.05)


def test_messages_of_any_dtype_and_length_go_through_memory_that_is_kept() -> None:
    def work(comm: Communicator) -> None:
        near = Neighbourhood(Route(comm), Mixing.of("ring", 3))
        for length, dtype in [(5, "float32"), (3, "uint8"), (7, "float64"), (1, "float32")]:
            for rank, weight, array in near.exchange(np.full(length, 10 + comm.rank, dtype)):
                assert (array.dtype, array.tolist()) == (dtype, [10 + rank] * length)
                assert weight == pytest.approx(1 / 3)

    run(3, work)


def test_long_arrays_leave_in_segments() -> None:
    """Longer messages are announced, and over TCP the answer waits behind the data that go the other way."""

    def work(comm: Communicator) -> list[int]:
        tracing = TracingCommunicator(comm)
        Neighbourhood(Route(tracing), Mixing.of("ring", 3)).exchange(np.zeros(2 * SEGMENT_BYTES + 8, np.uint8))
        return [message.num_bytes for message in tracing.trace.messages]

    assert run(3, work) == [[SEGMENT_BYTES, SEGMENT_BYTES, SEGMENT_BYTES, SEGMENT_BYTES, 8, 8]] * 3


LENGTHS = st.sampled_from([0, 1, 7, BLOCK_BYTES // 8 - 1, BLOCK_BYTES // 8, BLOCK_BYTES // 8 + 1, BLOCK_BYTES // 2 + 3])
DTYPES = st.sampled_from(["float32", "float64"])


def received(length: int, dtype: str, number: int) -> list[Received]:
    random = np.random.default_rng(number)
    return [
        Received(peer, float(random.uniform(-1, 1)), random.standard_normal(length).astype(dtype))
        for peer in range(number)
    ]


@given(LENGTHS, DTYPES, st.integers(0, 4))
def test_add_differences(length: int, dtype: str, number: int) -> None:
    others = received(length, dtype, number)
    kept = [array.copy() for _, _, array in others]
    own, target = np.random.default_rng(9).standard_normal((2, length)).astype(dtype)
    expected = target + sum((weight * (array - own) for _, weight, array in others), np.zeros_like(own))
    before = own.copy()
    add_differences(target, own, others)
    tolerance = 1e-5 if dtype == "float32" else 1e-13
    np.testing.assert_allclose(target, expected, rtol=tolerance, atol=tolerance)
    np.testing.assert_array_equal(own, before)
    for (_, _, array), copy in zip(others, kept, strict=True):
        np.testing.assert_array_equal(array, copy)


@given(LENGTHS, DTYPES, st.integers(0, 4))
def test_add_differences_to_the_array_itself(length: int, dtype: str, number: int) -> None:
    others = received(length, dtype, number)
    own = np.random.default_rng(9).standard_normal(length).astype(dtype)
    apart = own.copy()
    add_differences(apart, own, others)
    add_differences(own, own, others)
    np.testing.assert_array_equal(own, apart)


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_ranks_that_agree_stay_where_they_are(dtype: str) -> None:
    own = np.random.default_rng(0).standard_normal(1000).astype(dtype)
    before = own.copy()
    add_differences(own, own, [Received(peer, 1 / 3, before.copy()) for peer in range(2)])
    np.testing.assert_array_equal(own, before)


@given(LENGTHS, DTYPES, st.integers(0, 4), st.floats(0, 1))
def test_weigh(length: int, dtype: str, number: int, own_weight: float) -> None:
    others = received(length, dtype, number)
    target = np.random.default_rng(9).standard_normal(length).astype(dtype)
    expected = own_weight * target + sum((weight * array for _, weight, array in others), np.zeros_like(target))
    weigh(target, own_weight, others)
    tolerance = 1e-5 if dtype == "float32" else 1e-13
    np.testing.assert_allclose(target, expected, rtol=tolerance, atol=tolerance)
    assert target.dtype == dtype
