"""What a group offers besides the all-reduce. Without torch: small launches of system tests run this file."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from support.several_nodes import SeveralNodes

import hpctrain
from hpctrain import Group
from hpctrain.collectives.broadcast import broadcast
from hpctrain.errors import CommunicationError, SharedMemoryError
from hpctrain.layout.blocks import block


class Asynchronous:
    """The methods of a group, each started and then waited for."""

    def __init__(self, group: Group) -> None:
        self._group = group

    def __getattr__(self, name: str) -> Callable[..., Any]:
        start = getattr(self._group, f"{name}_async")
        return lambda *args, **options: start(*args, **options).wait()


@pytest.fixture(params=["waiting", "asynchronous"])
def calls(request: pytest.FixtureRequest, group: Group) -> Any:
    """What gives the same results in both forms."""
    return group if request.param == "waiting" else Asynchronous(group)


def test_a_group_knows_its_places(group: Group) -> None:
    assert group.comm.gather_objects(group.rank) == list(range(group.size))
    assert (group.num_nodes, group.node) == (1, 0)
    assert (group.local_rank, group.local_size) == (group.rank, group.size)


@pytest.mark.parametrize("length", [0, 1, 5, 1000])
def test_reduce_scatter_gives_each_rank_its_block(group: Group, calls: Any, length: int) -> None:
    array = np.arange(length, dtype=np.float64) + group.rank
    mine = calls.reduce_scatter(array)
    whole = np.arange(length) * group.size + sum(range(group.size))
    np.testing.assert_array_equal(mine, whole[block(length, group.size, group.rank)])
    np.testing.assert_array_equal(array, np.arange(length) + group.rank)


def test_all_gather_joins_arrays_of_different_lengths(group: Group, calls: Any) -> None:
    array = np.full((group.rank, 2), group.rank, np.int32)  # rank 0 has none
    gathered = calls.all_gather(array)
    expected = np.concatenate([np.full((rank, 2), rank, np.int32) for rank in range(group.size)])
    np.testing.assert_array_equal(gathered, expected)
    np.testing.assert_array_equal(calls.all_gather(np.array(group.rank)), np.arange(group.size))
    assert calls.all_gather(np.empty((group.rank, 0))).shape == (sum(range(group.size)), 0)
    names = calls.all_gather(np.array([f"rank {group.rank}"]))
    assert names.tolist() == [f"rank {rank}" for rank in range(group.size)]


@pytest.mark.mpi(min_size=2)
def test_all_gather_refuses_arrays_that_do_not_join(group: Group, calls: Any) -> None:
    with pytest.raises(
        CommunicationError,
        match=r"the length of their first axis: rank 0: float64 \(any, 1\); rank 1: float64 \(any, 2\)",
    ):
        calls.all_gather(np.zeros((2, 1 + group.rank)))
    assert calls.all_gather(np.ones(1)).sum() == group.size  # ranks go on


def test_all_to_all_hands_each_rank_its_own(group: Group, calls: Any) -> None:
    outgoing = [np.full(other + 1, 10.0 * group.rank + other) for other in range(group.size)]
    for lengths in ([], [group.rank + 1] * group.size, np.full(group.size, group.rank + 1)):
        for other, array in enumerate(calls.all_to_all(outgoing, lengths)):
            np.testing.assert_array_equal(array, np.full(group.rank + 1, 10.0 * other + group.rank))
    with pytest.raises(CommunicationError, match="arrays for"):
        calls.all_to_all([np.zeros(1)] * (group.size + 1))
    for lengths in ([1] * (group.size + 1), [3] * group.size):
        with pytest.raises(CommunicationError, match="all_to_all with lengths"):
            calls.all_to_all([np.zeros(1)] * group.size, lengths)


@pytest.mark.mpi(min_size=2)
def test_all_to_all_refuses_arrays_of_different_types(group: Group, calls: Any) -> None:
    with pytest.raises(CommunicationError, match=r"the same type: rank 0: float32; ranks? 1.*: int8"):
        calls.all_to_all([np.zeros(1, np.int8 if group.rank else np.float32)] * group.size)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("length", [1, 100_000])
def test_all_ranks_are_told_of_lengths_that_nobody_sends(group: Group, calls: Any, length: int) -> None:
    outgoing, lengths = [np.ones(length)] * group.size, [length] * group.size
    if group.rank == group.size - 1:
        lengths[0] += 1
    with pytest.raises(CommunicationError, match="some ranks expect other numbers of elements"):
        calls.all_to_all(outgoing, lengths)
    outgoing = [part.view(np.int64) for part in outgoing] if group.rank else outgoing
    with pytest.raises(CommunicationError, match="or another type"):
        calls.all_to_all(outgoing, [length] * group.size)
    group.barrier()


@pytest.mark.parametrize("length", [1000, 300_000])
def test_broadcast_from_every_root(group: Group, calls: Any, length: int) -> None:
    for root in range(group.size):
        array = np.full(length, group.rank)
        assert calls.broadcast(array, root) is array
        np.testing.assert_array_equal(array, root)
        by_messages = np.full(1000, group.rank)
        broadcast(group.comm, by_messages, root)
        np.testing.assert_array_equal(by_messages, root)
    with pytest.raises(CommunicationError, match=f"no rank {group.size} in a group of {group.size}"):
        calls.broadcast(np.zeros(1), root=group.size)


@pytest.mark.mpi(min_size=3)
def test_a_long_broadcast_passes_once_between_two_nodes(group: Group) -> None:
    placed = Group(SeveralNodes(group.comm))
    for root in range(group.size):
        array, before = np.full(300_000, group.rank), placed.traffic.bytes_sent
        placed.broadcast(array, root)
        np.testing.assert_array_equal(array, root)
        if root:  # the first one also creates communicators
            assert sum(group.comm.gather_objects(placed.traffic.bytes_sent - before)) // array.nbytes == 1
    placed.close()


def test_send_and_receive(group: Group, calls: Any) -> None:
    ahead, behind = (group.rank + 1) % group.size, (group.rank - 1) % group.size
    mine, received = np.full((2, 2), float(group.rank)), np.empty((2, 2))
    if group.rank == 0:  # sends first, so that the ring moves even where a send waits for its receive
        calls.send(mine, ahead, tag=3)
        calls.recv(received, behind, tag=3)
    else:
        calls.recv(received, behind, tag=3)
        calls.send(mine, ahead, tag=3)
    np.testing.assert_array_equal(received, behind)


def test_what_was_started_is_waited_for_in_any_order(group: Group) -> None:
    """All forms side by side, each rank beginning its waits at another one."""
    rank, size = group.rank, group.size
    ahead, behind = (rank + 1) % size, (rank - 1) % size
    received, summed, told = np.empty(100_000), np.full(3, 1.0), np.full(200_000, rank)
    under_way = [
        (group.recv_async(received, behind, tag=1), np.full(100_000, behind)),
        (group.all_gather_async(np.full(rank, rank)), np.repeat(np.arange(size), np.arange(size))),
        (group.all_reduce_async(summed, "max"), np.ones(3)),
        (group.barrier_async(), None),
        (group.broadcast_async(told, size - 1), np.full(200_000, size - 1)),
        (group.reduce_scatter_async(np.ones(size)), np.full(1, size)),
        (group.send_async(np.full(100_000, float(rank)), ahead, tag=1), None),
    ]
    for place in range(len(under_way)):
        request, expected = under_way[(place + rank) % len(under_way)]
        found = request.wait()
        assert (found is None) == (expected is None)
        np.testing.assert_array_equal(found, expected)


@pytest.mark.mpi(min_size=2)
def test_what_was_started_goes_on_while_nobody_waits(group: Group) -> None:
    """A message is so long that no library holds it; its sender does nothing until it has arrived."""
    has_arrived = group.node_comm.shared_memory(1, "a test")
    if group.rank == 0:
        sending = [group.send_async(np.ones(2**20), dest) for dest in range(1, group.size)]
        while not all(arrived[0] for arrived in has_arrived[1:]):
            time.sleep(0.001)
        for request in sending:
            request.wait()
    else:
        assert group.recv(np.empty(2**20), 0).all()
        has_arrived[group.rank][0] = 1
    group.barrier()


@pytest.mark.mpi(min_size=2)
def test_a_message_that_nobody_waits_for_is_what_it_was(group: Group) -> None:
    """Of so many bytes that MPI reads them when they are received, and not before."""
    for number in range(20) if group.rank == 0 else ():
        group.send_async(np.full(6000, float(number)), 1)
    others = [np.full(6000, -1.0) for _ in range(100)]  # where they lay, if nobody has kept them
    group.barrier()
    if group.rank == 1:
        assert [set(group.recv(np.empty(6000), 0).tolist()) for _ in range(20)] == [{number} for number in range(20)]
    assert len(others) == 100
    group.barrier()


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    "lengths", [(3, 5), (9, 5), (5, 600), (600, 5), (200_000, 5), (200_000, 100_000), (5, 200_000)]
)
def test_a_message_of_another_length_is_refused(group: Group, calls: Any, lengths: tuple[int, int]) -> None:
    """And nothing is written behind the buffer: Open MPI would do so."""
    sent, expected = lengths
    if group.rank == 0:
        group.send(np.ones(sent), 1)
        group.send(np.ones(expected), 1)
    elif group.rank == 1:
        memory = np.zeros(max(lengths))
        with pytest.raises(CommunicationError, match=rf"sent float64 \({sent},\), but .* as float64 \({expected},\)"):
            calls.recv(memory[:expected], 0)
        assert not memory.any()
        assert calls.recv(memory[:expected], 0).all()
    group.barrier()


@pytest.mark.mpi(min_size=2)
def test_messages_with_one_tag_arrive_in_the_order_of_their_receives(group: Group) -> None:
    lengths = [5, 100_000, 1024, 1025, 7, 200_000, 3]  # 8 KiB are sent together with their label
    if group.rank == 0:
        for number, length in enumerate(lengths):
            group.send(np.full(length, number), 1)
    elif group.rank == 1:
        requests = [group.recv_async(np.empty(length, np.int64), 0) for length in lengths[:-1]]
        assert (group.recv(np.empty(lengths[-1], np.int64), 0) == len(requests)).all()
        for number, request in reversed(list(enumerate(requests))):
            assert (request.wait() == number).all()
    group.barrier()


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("size", [6, 60_000])
def test_a_message_of_another_type_or_shape_is_refused(group: Group, calls: Any, size: int) -> None:
    """Of the same length, which is all that MPI compares."""
    sent = np.ones((2, size // 2), np.float32)
    for received, words in (
        (np.zeros((2, size // 2), np.int32), rf"sent float32 \(2, {size // 2}\), but .* receives it as int32 \(2, "),
        (np.zeros((size // 2, 2), np.float32), rf"sent float32 \(2, .* receives it as float32 \({size // 2}, 2\)"),
        (np.zeros(sent.shape, np.float32), ""),
    ):
        if group.rank == 0:
            calls.send(sent, 1, tag=2)
        elif group.rank == 1 and words:
            with pytest.raises(CommunicationError, match=f"rank 0 has {words}"):
                calls.recv(received, 0, tag=2)
        elif group.rank == 1:
            assert calls.recv(received, 0, tag=2).all()
    group.barrier()


STARTS: dict[str, Callable[[Group], Any]] = {
    r"all_reduce_async\(sum\) of 10 float64": lambda group: group.all_reduce_async(np.ones(10)),
    r"all_reduce_async\(sum\) of 100000 float64": lambda group: group.all_reduce_async(np.ones(100_000)),
    r"reduce_scatter_async\(sum\) of 10 float64": lambda group: group.reduce_scatter_async(np.ones(10)),
    r"broadcast_async\(from rank 1\) of 10 float64": lambda group: group.broadcast_async(np.ones(10), 1),
    "all_gather_async": lambda group: group.all_gather_async(np.ones(10)),
    "all_to_all_async": lambda group: group.all_to_all_async([np.ones(2)] * group.size),
    "all_to_all_async with lengths": lambda group: group.all_to_all_async([np.ones(2)] * group.size, [2] * group.size),
    "barrier_async": lambda group: group.barrier_async(),
}


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("odd", STARTS)
def test_all_ranks_name_the_collectives_that_they_have_started(group: Group, odd: str) -> None:
    """One rank starts another one than the others: with more than two ranks, some exchange nothing with it."""
    for usual in [its for its in STARTS if its != odd]:
        request = STARTS[odd if group.rank == 0 else usual](group)
        others = "rank 1" if group.size == 2 else f"ranks 1-{group.size - 1}"
        with pytest.raises(CommunicationError, match=f"called different .*: rank 0: {odd}; {others}: {usual}$"):
            request.wait()
    assert group.all_reduce_async(np.ones(3)).wait().tolist() == [group.size] * 3


def ones(length: int, dtype: Any = np.float64) -> np.ndarray:
    return np.ones(length, dtype)


def shared(group: Group, length: int = 2000) -> np.ndarray:
    """All ranks create it."""
    return group.shared_array(2000, np.float64)[:length]


DIFFERENT_CALLS: dict[str, tuple[Callable[[Group], Any], Callable[[Group], Any]]] = {
    "barrier": (lambda group: group.barrier(), lambda group: group.broadcast(ones(10))),
    "length": (lambda group: group.broadcast(ones(10)), lambda group: group.broadcast(ones(11))),
    "nothing": (lambda group: group.broadcast(ones(10)), lambda group: group.broadcast(ones(0))),
    "root": (lambda group: group.broadcast(ones(10)), lambda group: group.broadcast(ones(10), 1)),
    "type": (lambda group: group.all_reduce(ones(10)), lambda group: group.all_reduce(ones(10, np.int64))),
    "operation": (lambda group: group.all_reduce(ones(9)), lambda group: group.all_reduce(ones(9), "max")),
    "sum": (lambda group: group.all_reduce(ones(9)), lambda group: group.all_reduce(ones(100_000))),
    "long sum": (lambda group: group.all_reduce(ones(100_000)), lambda group: group.all_reduce(ones(200_000))),
    "algorithm": (lambda group: group.all_reduce(ones(9), "sum", "ring"), lambda group: group.all_reduce(ones(9))),
    "ring": (
        lambda group: group.all_reduce(ones(9), "sum", "ring"),
        lambda group: group.all_reduce(ones(8), "sum", "ring"),
    ),
    "block": (lambda group: group.reduce_scatter(ones(10)), lambda group: group.reduce_scatter(ones(12))),
    "gather": (lambda group: group.all_gather(ones(10)), lambda group: group.all_reduce(ones(10))),
    "exchange": (lambda group: group.all_to_all([ones(1)] * group.size), lambda group: group.all_gather(ones(10))),
    "shared array": (lambda group: group.shared_array(10), lambda group: group.barrier()),
    "split": (lambda group: group.split(0), lambda group: group.broadcast(ones(10))),
    "shared type": (
        lambda group: group.all_reduce(shared(group)),
        lambda group: group.all_reduce(shared(group).view(np.int64)),
    ),
    "shared length": (lambda group: group.all_reduce(shared(group)), lambda group: group.all_reduce(shared(group, 9))),
    "shared by one": (
        lambda group: group.all_reduce(shared(group)),
        lambda group: (shared(group), group.all_reduce(ones(1999))),
    ),
}


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("name", DIFFERENT_CALLS)
@pytest.mark.parametrize("odd", ["rank", "rank of a node", "node"])
def test_all_ranks_are_told_of_different_calls(group: Group, name: str, odd: str) -> None:
    """Also if only the ranks of one node could notice, or those of each node agree. Then they go on."""
    part = group.split(0) if odd == "rank" else Group(SeveralNodes(group.comm))
    is_odd = part.node == 1 if odd == "node" else part.rank == part.size - 1
    for _ in range(2):  # the second time the arrays have been met
        with pytest.raises(CommunicationError, match="ranks have called different collectives"):
            DIFFERENT_CALLS[name][is_odd](part)
        for length in (3, 100_000):
            assert (part.all_reduce(ones(length)) == part.size).all()
        assert not part.all_reduce(shared(part)).any()
    part.close()


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    "call",
    [
        lambda part: part.shared_array(10),
        lambda part: part.shared_array(10 + part.rank),
        lambda part: part.all_reduce(ones(9)),
        lambda part: part.all_reduce(ones(100_000), "sum", "hierarchical"),
    ],
    ids=["array", "length", "short sum", "long sum"],
)
def test_all_nodes_are_told_if_one_cannot_share_memory(
    group: Group, call: Callable[[Group], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Then they go on."""
    part = Group(SeveralNodes(group.comm))
    part.barrier()

    def refuse(*_: object) -> None:
        raise SharedMemoryError("too little memory")

    with monkeypatch.context() as patch:
        if part.node == 1:
            patch.setattr(part.node_comm, "shared_memory", refuse)
        with pytest.raises((SharedMemoryError, CommunicationError), match=r"too little memory|must request the same"):
            call(part)
    assert part.shared_array(10).size == 10
    assert (part.all_reduce(ones(100_000)) == part.size).all()
    part.close()


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("lengths", [(10, 100_000), (10, 600_000), (131_072, 150_000)])
@pytest.mark.parametrize("name", ["all_reduce", "broadcast", "reduce_scatter"])
@pytest.mark.parametrize("form", [lambda part: part, Asynchronous], ids=["waiting", "asynchronous"])
def test_after_ranks_came_with_different_arrays_all_go_on(
    group: Group, form: Callable[[Group], Any], name: str, lengths: tuple[int, int]
) -> None:
    part = group.split(0)  # that has met no array yet
    for _ in range(2):
        with pytest.raises(CommunicationError, match="with arrays of different size or type"):
            getattr(form(part), name)(np.ones(lengths[part.rank > 0]))
        with pytest.raises(CommunicationError, match="with arrays of different size or type"):
            getattr(form(part), name)(np.ones(lengths[0], np.int64 if part.rank > 0 else np.float64))
        for length in (10, 100_000, 600_000):
            assert (part.all_reduce(np.full(length, part.rank + 1.0)) == sum(range(part.size + 1))).all()
    part.close()


def test_split_makes_groups_of_their_own(group: Group) -> None:
    part = group.split(color=group.rank % 2, key=-group.rank)
    members = [rank for rank in range(group.size) if rank % 2 == group.rank % 2][::-1]
    assert (part.size, part.rank) == (len(members), members.index(group.rank))
    array = np.full(3, group.rank)
    part.all_reduce(array)
    np.testing.assert_array_equal(array, sum(members))
    part.close()


def test_a_closed_group_says_so(group: Group, calls: Any) -> None:
    part = group.split(0)
    part.all_reduce(np.ones(3))
    part.close()
    with pytest.raises(CommunicationError, match="this group was closed"):
        (part if calls is group else Asynchronous(part)).all_reduce(np.ones(3))


@pytest.mark.parametrize("color", [-1, 2**31, 0.5])
def test_all_ranks_are_told_of_a_color_that_cannot_be(group: Group, color: Any) -> None:
    last = group.size - 1
    with pytest.raises(CommunicationError, match=f"split: rank {last} passes color={color}, key=0, but colors are"):
        group.split(color if group.rank == last else 0)
    with pytest.raises(CommunicationError, match="split: rank 0 passes color=0, key=4294967296, but"):
        group.split(0, key=2**32)


def test_a_group_has_different_ranks_of_another_and_this_one(group: Group) -> None:
    for ranks in ([group.rank, group.size], [group.rank, group.rank], [group.rank, -1], []):
        with pytest.raises(CommunicationError, match=r"create_group\(.*: pass different ranks from 0 to"):
            group.create_group(ranks)


def test_shared_arrays_are_seen_by_the_node(group: Group) -> None:
    part = group.split(color=0)
    mine = part.shared_array((3, 2), np.float32)
    everybodys = part.shared_array(part.size, np.int64, per="node")
    assert mine.shape == (3, 2)
    assert not mine.any()
    assert not everybodys.any()
    part.barrier()
    everybodys[part.rank] = part.rank + 1
    part.barrier()
    np.testing.assert_array_equal(everybodys, np.arange(part.size) + 1)
    part.all_reduce(np.ones((3, 2), np.float32), out=mine)
    np.testing.assert_array_equal(mine, part.size)
    with pytest.raises(CommunicationError, match='must be "rank" or "node"'):
        part.shared_array(1, per="host")  # type: ignore[arg-type]
    part.barrier()
    part.close()


@pytest.mark.mpi(min_size=3)
def test_an_array_that_only_some_ranks_of_the_node_share_gets_the_whole_sum(group: Group) -> None:
    pair = group.split(group.rank // 2)
    of_pair = pair.shared_array(5, np.float64, per="node")
    leaders = group.split(pair.rank)
    expected = np.arange(5.0)
    for array in (np.empty(5), group.shared_array(5, np.float64)):
        array[...] = expected
        group.all_reduce(array, out=of_pair)
        np.testing.assert_array_equal(of_pair, group.size * expected)
        group.barrier()
    if pair.rank == 0:
        leaders.all_reduce(expected, out=of_pair)
        np.testing.assert_array_equal(of_pair, leaders.size * expected)
        leaders.all_reduce(of_pair)
        np.testing.assert_array_equal(of_pair, leaders.size**2 * expected)
        leaders.all_reduce_async(of_pair).wait()
        np.testing.assert_array_equal(of_pair, leaders.size**3 * expected)
    group.barrier()
    for part in (leaders, pair):
        part.close()


@pytest.mark.whole_launch
def test_init_again_finds_the_same_world(group: Group) -> None:
    assert hpctrain.init() is group
    with pytest.warns(UserWarning, match="this process has already joined the other ranks"):
        assert hpctrain.init(device_path="staged") is group
