"""The contract of every all-reduce algorithm, with NumPy as oracle."""

from __future__ import annotations

import time

import numpy as np
import pytest
from support.several_nodes import NodesOfOne

from hpctrain import Group, Op
from hpctrain.collectives import direct
from hpctrain.collectives.all_reduce import ALGORITHMS, applicable, choose
from hpctrain.collectives.all_reduce.native import PIECE_BYTES
from hpctrain.collectives.calls import STABLE
from hpctrain.collectives.nodes import Nodes
from hpctrain.collectives.scratch import PIECE_BYTES as SHARED_BYTES
from hpctrain.collectives.tuning.thresholds import Thresholds
from hpctrain.comm.solo import Solo
from hpctrain.errors import CommunicationError
from hpctrain.strategies.node_sums import NodeSums

DTYPES = ["float32", "float64", "float16", "int8", "int32", "int64", "uint8", "bool", "complex64", "complex128"]
NUMPY = {Op.SUM: np.sum, Op.MIN: np.min, Op.MAX: np.max, Op.PRODUCT: np.prod}


def numbers(rank: int, length: int, dtype: str) -> np.ndarray:
    """Small whole numbers, different on every rank, whose sums and products are exact in every dtype."""
    values = np.random.default_rng([rank, length]).integers(0, 3, length)
    return values.astype(dtype)


def algorithms(group: Group) -> list[str]:
    """All that work here: a world of one that was started alone has no MPI."""
    assert set(ALGORITHMS) - set(applicable(group.nodes)) <= {"native", "few_steps"}
    return list(applicable(group.nodes))


def lengths(group: Group) -> list[int]:
    return [0, 1, group.size - 1, group.size, group.size + 1, 1000, 100_003]


@pytest.mark.many_cases
@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("op", list(NUMPY))
def test_it_equals_numpy(group: Group, dtype: str, op: Op) -> None:
    if dtype.startswith("complex") and op is not Op.SUM:
        op = Op.SUM  # order has no meaning there
    for name in algorithms(group):
        for length in lengths(group):
            everybody = np.stack([numbers(rank, length, dtype) for rank in range(group.size)])
            expected = NUMPY[op](everybody, axis=0).astype(dtype)
            array = numbers(group.rank, length, dtype)
            result = group.all_reduce(array, op, algorithm=name)
            assert result is array
            np.testing.assert_array_equal(array, expected, err_msg=f"{name}, {length}")


@pytest.mark.parametrize("dtype", ["float16", "float32", "float64", "complex64"])
def test_a_mean_is_over_ranks(group: Group, dtype: str) -> None:
    for name in algorithms(group):
        array = np.full(7, group.rank, dtype)
        group.all_reduce(array, "mean", algorithm=name)
        np.testing.assert_allclose(array, (group.size - 1) / 2, rtol=1e-3)


def test_every_rank_ends_with_the_same_bits(group: Group) -> None:
    for name in algorithms(group):
        for length in (5, 40_001):
            array = np.random.default_rng(group.rank).normal(size=length).astype(np.float32)
            group.all_reduce(array, algorithm=name)
            assert len(set(group.comm.gather_objects(array.tobytes()))) == 1, name


def test_pieces_in_shared_memory_are_summed_in_rank_order_whichever_rank_is_late(group: Group) -> None:
    piece = SHARED_BYTES // 4
    for turn, length in enumerate([3 * piece + 1, 5000, 4 * piece, 2 * piece + 7, 3 * piece + 1]):
        arrays = [np.random.default_rng([rank, turn]).random(length, np.float32) for rank in range(group.size)]
        expected = sum(arrays[1:], arrays[0]) / np.float32(group.size)
        if turn % group.size == group.rank:
            time.sleep(0.005)
        found = group.all_reduce(arrays[group.rank].copy(), "mean", algorithm="node_shared")
        np.testing.assert_array_equal(found, expected)


def test_more_than_one_piece_of_the_native_one(group: Group) -> None:
    array = np.arange(PIECE_BYTES // 8 + 5, dtype=np.float64).reshape(-1, 1)
    group.all_reduce(array, "mean", algorithm="native" if group.comm.native else "auto")
    np.testing.assert_array_equal(array[:, 0], np.arange(len(array)))


def test_half_precision_sums_in_single(group: Group) -> None:
    array = np.full(1, 2048.0, np.float16)  # 2048 + 1 is 2048 in float16
    if group.rank:
        array[:] = 1
    group.all_reduce(array)
    assert array[0] == np.float16(2048 + group.size - 1)


def test_strided_and_read_only_arrays_are_handled(group: Group) -> None:
    every_second = np.arange(10.0)[::2]
    group.all_reduce(every_second)
    np.testing.assert_array_equal(every_second, np.arange(0.0, 10.0, 2) * group.size)
    transposed = np.arange(6.0).reshape(2, 3).T
    group.all_reduce(transposed)
    np.testing.assert_array_equal(transposed, np.arange(6.0).reshape(2, 3).T * group.size)


def test_out_leaves_the_input_alone(group: Group) -> None:
    array, out = np.full((2, 3), 1.0 + group.rank), np.empty((2, 3))
    assert group.all_reduce(array, out=out) is out
    np.testing.assert_array_equal(array, 1.0 + group.rank)
    np.testing.assert_array_equal(out, sum(range(1, group.size + 1)))


def test_bytes_are_counted(group: Group) -> None:
    before = group.traffic.bytes_sent
    group.all_reduce(np.zeros(group.size * 10), algorithm="ring")
    assert group.traffic.bytes_sent - before == 2 * (group.size - 1) * 10 * 8


def test_more_calls_than_channels_are_not_mixed_up(group: Group, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hpctrain.collectives.nodes._NUM_CALLS", 3)
    part = group.split(0)
    arrays = [np.full(5, float(number)) for number in range(100)]
    requests = []
    for number, array in enumerate(arrays):
        if (number + part.rank) % 5 == 0:
            time.sleep(2e-4)  # others are ahead
        requests.append(part.all_reduce_async(array))
    for request in reversed(requests):
        request.wait()
    np.testing.assert_array_equal(arrays, part.size * np.arange(100.0)[:, None] * np.ones(5))
    part.close()


@pytest.mark.mpi(min_size=2)
def test_a_new_channel_does_not_get_the_messages_of_an_old_one(group: Group) -> None:
    """Such as those that an exception has left, or those of a model that lives while many others come and go."""
    part = group.split(0)
    after, before, found = (part.rank + 1) % part.size, (part.rank - 1) % part.size, np.zeros(1)
    old = part.nodes.channel()
    departure = old.isend(np.array([-1.0]), after)
    for number in range(1100):
        new = part.nodes.channel()
        sent = new.isend(np.array([float(number)]), after)
        new.recv(found, before)
        sent.wait()
        assert found[0] == number
    old.recv(found, before)
    departure.wait()
    assert found[0] == -1
    part.close()


@pytest.mark.parametrize("compare", [True, False])
def test_async_gives_the_same_and_may_overlap_others(group: Group, compare: bool) -> None:
    first, second = np.full(1000, 1.0), np.arange(5)
    one, two = group.all_reduce_async(first, compare=compare), group.all_reduce_async(second, "max", compare=compare)
    while not two.test():
        pass
    assert one.wait() is first
    assert two.wait() is second
    np.testing.assert_array_equal(first, group.size)
    np.testing.assert_array_equal(one.wait(), group.size)
    np.testing.assert_array_equal(second, np.arange(5))
    half = np.full(3, 0.5, np.float16)
    group.all_reduce_async(half, "mean").wait()
    np.testing.assert_array_equal(half, 0.5)


@pytest.mark.mpi(min_size=2)
def test_who_has_started_an_async_one_goes_on_before_others_start(group: Group) -> None:
    """The last rank starts its own only after it has heard from the first, which has started long before."""
    array, word, last = np.ones(200_000), np.zeros(1), group.size - 1
    if group.rank == last:
        group.recv(word, 0)
    started = group.all_reduce_async(array)
    if group.rank == 0:
        group.send(word, last)
    started.wait()
    np.testing.assert_array_equal(array, group.size)


@pytest.mark.needs_mpi
def test_the_arguments_of_mpi4py_are_told_what_to_write(group: Group) -> None:
    from mpi4py import MPI

    send, receive = np.ones(3), np.zeros(3)
    for call in (group.all_reduce, group.all_reduce_async, group.reduce_scatter):
        with pytest.raises(CommunicationError, match=r'such as "max" for MPI\.MAX'):
            call(send, MPI.MAX)
        with pytest.raises(CommunicationError, match=r"all_reduce\(send, out=receive\)"):
            call(send, receive)
    with pytest.raises(CommunicationError, match=r"all_reduce\(array\) to sum in place"):
        group.all_reduce(MPI.IN_PLACE, send)
    assert group.all_reduce(send, out=receive).tolist() == [group.size] * 3


def test_unknown_names_are_told_the_allowed_ones(group: Group) -> None:
    with pytest.raises(CommunicationError, match="use one of auto, native, ring, naive"):
        group.all_reduce(np.zeros(1), algorithm="rings")
    with pytest.raises(CommunicationError, match="use one of sum, mean"):
        group.all_reduce(np.zeros(1), op="average")
    with pytest.raises(CommunicationError, match=r"cannot communicate a builtins\.list"):
        group.all_reduce([1.0])


def test_auto_uses_the_thresholds(group: Group) -> None:
    thresholds = Thresholds((40.0,), ("naive", "ring"))
    assert [choose("auto", num_bytes, group.nodes, thresholds) for num_bytes in (0, 40, 41)] == [
        "naive",
        "naive",
        "ring",
    ]
    assert choose("tree", 40, group.nodes, thresholds) == "tree"
    assert len(set(group.comm.gather_objects(group.thresholds))) == 1
    assert set(group.thresholds.names) <= set(algorithms(group))


@pytest.mark.mpi(min_size=3)
def test_between_nodes_auto_takes_few_steps_and_training_keeps_its_bits(group: Group, monkeypatch) -> None:
    hosts = Group(NodesOfOne(group.comm.split(0, group.rank)))
    values = np.random.default_rng(group.rank).random(2**16, np.float32)
    of_tables = "native" if hosts.comm.native else "ring"
    np.testing.assert_array_equal(
        hosts.all_reduce(values.copy(), algorithm=STABLE), hosts.all_reduce(values.copy(), algorithm=of_tables)
    )
    hosts.all_reduce(values.copy())  # which makes shared memory
    rounds, exchange = [], direct.all_to_all_steps
    monkeypatch.setattr(direct, "all_to_all_steps", lambda *arguments: rounds.append(None) or exchange(*arguments))
    total = hosts.all_reduce(values.copy())
    assert len(rounds) == 2
    np.testing.assert_allclose(total, np.sum(group.comm.gather_objects(values), axis=0), rtol=1e-6)
    longer = hosts.all_reduce(np.arange(150_001, dtype=np.float32))  # too long for direct messages
    np.testing.assert_array_equal(longer, group.size * np.arange(150_001))
    hosts.close()


@pytest.mark.parametrize("dtype", ["float16", "float32", "float64", "complex64"])
@pytest.mark.parametrize("op", ["sum", "mean"])
def test_two_ranks_get_the_same_bits_from_every_algorithm(group: Group, dtype: str, op: str) -> None:
    """So their sums of training may take the fastest."""
    pair = group.split(group.rank // 2)
    for length in (7, 2 * SHARED_BYTES // 4 + 3):
        values = np.random.default_rng(group.rank).normal(size=length).astype(dtype)
        results = {pair.all_reduce(values.copy(), op, name).tobytes() for name in [STABLE, *algorithms(pair)]}
        assert len(results) == 1
    pair.close()


@pytest.mark.mpi(min_size=3)
def test_gradients_that_a_node_sums_first_do_not_follow_auto(group: Group, monkeypatch: pytest.MonkeyPatch) -> None:
    """Three numbers have another sum in another order, and these sums reach the weights."""
    values = np.random.default_rng(group.rank).normal(size=1000).astype(np.float32)
    by_auto, of_training = set(), set()
    for name in ("naive", "ring"):
        rule = Thresholds((), (name,))
        monkeypatch.setattr("hpctrain.collectives.all_reduce.thresholds_by_rule", lambda *_, rule=rule, **__: rule)
        part = group.split(0)
        by_auto.add(part.all_reduce(values.copy(), Op.MEAN).tobytes())
        gradients = values.copy()
        NodeSums(part, num_workers=part.size, num_leaders=1).average(gradients)
        of_training.add(gradients.tobytes())
        part.close()
    assert (len(by_auto), len(of_training)) == (2, 1)


def test_native_needs_mpi(group: Group) -> None:
    with pytest.raises(CommunicationError, match="needs MPI"):
        choose("native", 4, Nodes(Solo()), group.thresholds)
    assert "native" not in Group(Solo()).thresholds.names


@pytest.mark.mpi(min_size=2)
@pytest.mark.filterwarnings("error")
def test_a_long_sum_of_overflowed_gradients_raises_no_warning(group: Group) -> None:
    array = np.full(300_000, np.inf * (-1) ** group.rank)
    assert np.isnan(group.all_reduce(array)).all()
