"""What only the communicator over Gloo has. test_comm_contract.py has the rest."""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import timedelta
from threading import Event
from types import SimpleNamespace

import numpy as np
import pytest

from hpctrain.collectives.group import Group
from hpctrain.comm.backoff import Backoff
from hpctrain.comm.communicator import sendrecv, wait_for
from hpctrain.comm.gloo.communicator import GlooCommunicator
from hpctrain.comm.gloo.torch_long_messages import LongMessages
from hpctrain.comm.gloo.torch_mailbox import SHORT_BYTES
from hpctrain.comm.local.message import PostedSend
from hpctrain.errors import CommunicationError, EnvironmentProblem

LONG = 10 * SHORT_BYTES


def test_read_only_messages_around_the_limit_of_short_ones(on_gloo_ranks: Callable) -> None:
    def work(comm: GlooCommunicator) -> None:
        for length in (SHORT_BYTES - 1, SHORT_BYTES, SHORT_BYTES + 1):
            content = np.random.default_rng(length).bytes(length)
            received = np.empty(length, np.uint8)
            sendrecv(comm, np.frombuffer(content, np.uint8), 1 - comm.rank, received, 1 - comm.rank)
            assert received.tobytes() == content

    on_gloo_ranks(2, work)


@pytest.mark.parametrize(("sent", "expected"), [(LONG, 8), (8, LONG), (LONG + 1, LONG), (LONG, LONG + 1)])
def test_a_long_message_of_another_length_is_an_error_and_no_crash(
    on_gloo_ranks: Callable, sent: int, expected: int
) -> None:
    def work(comm: GlooCommunicator) -> None:
        if comm.rank == 0:
            comm.send(np.zeros(sent, np.uint8), 1)
        else:
            with pytest.raises(CommunicationError, match=f"of {sent} bytes from rank 0 for a buffer of {expected}"):
                comm.recv(np.zeros(expected, np.uint8), 0)
        comm.barrier()

    on_gloo_ranks(2, work)


def test_messages_in_one_direction_keep_their_order_and_are_freed(on_gloo_ranks: Callable) -> None:
    lengths = [LONG if number % 50 == 7 else 1 for number in range(300)]

    def work(comm: GlooCommunicator) -> None:
        if comm.rank == 0:
            for request in [comm.isend(np.full(length, number), 1) for number, length in enumerate(lengths)]:
                request.wait()
        else:
            for number, length in enumerate(lengths):
                comm.recv(received := np.empty(length, np.int64), 0)
                assert (received == number).all()
        comm.barrier()
        comm.barrier()
        assert len(comm._mailbox._short_sends[1 - comm.rank]) < 16
        mailbox = comm._mailbox
        assert mailbox._long._waiting == mailbox._long._ready == mailbox._landings == {}
        assert mailbox._long_receives == mailbox._unexpected == {}

    on_gloo_ranks(2, work)


def test_an_all_gather_of_48_kib_takes_one_round_trip(on_gloo_ranks: Callable) -> None:
    """Two short messages each way, of half a round trip each. A long one would add a header and a "ready"."""

    def work(comm: GlooCommunicator) -> list[bool]:
        group, own = Group(comm), np.full(48 * 1024, comm.rank, np.uint8)
        group.all_gather(own)  # the first call makes plans
        are_short, send = [], comm._mailbox.send
        comm._mailbox.send = lambda posted: (are_short.append(len(posted.payload) <= SHORT_BYTES), send(posted))
        assert (group.all_gather(own) == np.repeat([0, 1], own.size)).all()
        counted = are_short.copy()
        with pytest.raises(CommunicationError, match="may only differ in the length"):
            group.all_gather(np.zeros((1, 1 + comm.rank)))
        return counted

    assert on_gloo_ranks(2, work, nodes="ab") == [[True, True]] * 2


def test_a_posted_receive_gets_a_long_message_without_another_call_of_its_rank(on_gloo_ranks: Callable) -> None:
    has_sent = Event()

    def work(comm: GlooCommunicator) -> None:
        if comm.rank == 0:
            for number in (1, 2):
                comm.send(np.full(LONG, number), 1)
            has_sent.set()
            return
        received = np.zeros((2, LONG), np.int64)
        requests = [comm.irecv(row, 0) for row in received]
        assert has_sent.wait(60)
        wait_for(requests)
        assert (received == [[1], [2]]).all()

    on_gloo_ranks(2, work)


@pytest.mark.parametrize("first", [8, LONG - 1, LONG + 1])
def test_no_later_message_reaches_the_buffer_of_a_refused_receive(on_gloo_ranks: Callable, first: int) -> None:
    def work(comm: GlooCommunicator) -> None:
        if comm.rank == 0:
            comm.barrier()
            comm.send(np.full(first, 1, np.uint8), 1)
            comm.send(np.full(LONG, 2, np.uint8), 1)
            return
        refused, received = np.zeros((2, LONG), np.uint8)
        request = comm.irecv(refused, 0)
        comm.barrier()
        with pytest.raises(CommunicationError, match=f"of {first} bytes"):
            request.wait()
        refused[...] = 7
        comm.recv(received, 0)
        assert (received == 2).all()
        assert (refused == 7).all()

    on_gloo_ranks(2, work)


def test_messages_of_any_lengths_and_tags_meet_their_receives_in_any_order(on_gloo_ranks: Callable) -> None:
    draws = np.random.default_rng(0)
    lengths, tags = draws.choice([1, 2 * SHORT_BYTES, LONG], 200), draws.integers(0, 3, 200).tolist()
    order = sorted(range(200), key=lambda number: (number // 10, -tags[number]))  # each tag keeps its own
    is_exact = draws.random(200) < 0.7

    def work(comm: GlooCommunicator) -> None:
        peer, requests = 1 - comm.rank, []
        received = [np.zeros(length, np.uint8) for length in lengths]
        for sent, awaited in enumerate(order):
            requests.append(comm.isend(np.full(lengths[sent], sent + 1, np.uint8), peer, tags[sent]))
            requests.append(comm.irecv(received[awaited], peer, tags[awaited], None if is_exact[awaited] else 1))
            requests[-1].test()
        wait_for(requests)
        assert all((array == number + 1).all() for number, array in enumerate(received))

    on_gloo_ranks(2, work)


def test_a_send_that_does_not_leave_holds_up_none_to_another_rank() -> None:
    has_resumed = Event()
    transfers = {1: SimpleNamespace(wait=has_resumed.wait), 2: SimpleNamespace(wait=lambda: True)}
    messages = LongMessages(SimpleNamespace(send=lambda payload, dest, tag, is_long: transfers[dest]))
    sends = [PostedSend(0, dest, 0, memoryview(bytes(LONG))) for dest in transfers]
    for send in sends:
        messages.note_ready(((0, send.dest, 0), 1, LONG), gloo_tag=5)
        messages.send(((0, send.dest, 0), 1, LONG), send)
    deadline = time.monotonic() + 60
    Backoff().until(lambda: sends[1].done or time.monotonic() > deadline)
    assert [send.done for send in sends] == [False, True]
    has_resumed.set()


def test_objects_reach_any_root_and_equal_ones_travel_once(on_gloo_ranks: Callable) -> None:
    size = 7

    def work(comm: GlooCommunicator) -> None:
        for root in (None, 0, 3, 6):
            gathered = comm.gather_objects([comm.rank // 3], root)
            assert gathered == ([[rank // 3] for rank in range(size)] if root in (None, comm.rank) else [])
            assert len(set(map(id, gathered))) == len(gathered)
        lengths, send = [], comm._mailbox.send
        comm._mailbox.send = lambda posted: (lengths.append(len(posted.payload)), send(posted))
        assert comm.gather_objects("x" * 1000 if comm.rank else "") == ["", *["x" * 1000] * (size - 1)]
        assert max(lengths) < 1200

    on_gloo_ranks(size, work)


def test_nodes_share_memory_and_hogwild_between_them_is_refused(on_gloo_ranks: Callable) -> None:
    def work(comm: GlooCommunicator) -> list[int]:
        with pytest.raises(EnvironmentProblem, match=r"hogwild on 2 nodes needs .* MPI, .* by Gloo 2.13.0"):
            comm.window(8)
        node = comm.split_by_node()
        node.window(8).close()
        return node.gather_objects(comm.rank)

    assert on_gloo_ranks(3, work, nodes="aba") == [[0, 2], [1], [0, 2]]


def test_a_group_of_some_ranks_needs_no_others(on_gloo_ranks: Callable) -> None:
    def work(comm: GlooCommunicator) -> list[int]:
        return [] if comm.rank == 1 else comm.create_group([2, 0]).gather_objects(comm.rank)

    assert on_gloo_ranks(3, work) == [[2, 0], [], [2, 0]]


def test_a_peer_without_the_secret_is_refused(on_gloo_ranks: Callable) -> None:
    def work(comm: GlooCommunicator) -> None:
        connections, timeout = comm._mailbox.connections, timedelta(seconds=30)
        connections.authenticate(b"shared", timeout)
        with pytest.raises(CommunicationError, match=f"outside the job .* to rank {comm.rank} as rank {1 - comm.rank}"):
            connections.authenticate(b"%d" % comm.rank, timeout)

    on_gloo_ranks(2, work)
