"""Messages through shared memory arrive whole and in any order, and their slots are used again."""

from __future__ import annotations

import os
from pathlib import Path

import numpy as np
import pytest
from support.threads_world import run

from hpctrain.comm import shared_memory
from hpctrain.comm.communicator import Communicator
from hpctrain.comm.node_messages import NodeMessages
from hpctrain.errors import CommunicationError

LENGTHS = (5, 0, 70_000, 3, 70_000)


@pytest.mark.parametrize("backing", [shared_memory.anonymous, shared_memory.in_shm])
def test_all_arrive_whole_whatever_their_order(backing, monkeypatch, tmp_path: Path) -> None:
    monkeypatch.setattr(shared_memory, "anonymous", backing)
    # /dev/shm also has the files of other jobs. A message has room only for a short path.
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(shared_memory, "SHM", "/proc/self/cwd")

    def rank(comm: Communicator) -> int:
        messages = NodeMessages(comm, comm)
        for step in range(3):
            expected = [np.arange(length) + step for length in LENGTHS]
            if comm.rank == 0:
                for tag, array in enumerate(expected):
                    sent = array.copy()
                    messages.send(sent, 1, tag)
                    sent[...] = -1  # it may be used again at once
            else:
                for tag in (4, 0, 2, 1, 3):
                    found = np.empty(LENGTHS[tag], int)
                    messages.recv(found, 0, tag)
                    np.testing.assert_array_equal(found, expected[tag])
            messages.finish()
            comm.barrier()
        num_slots = len(messages._slots.get(1, ()))
        messages.close()
        return num_slots

    assert run(2, rank) == [len(LENGTHS), 0]
    assert not os.listdir(tmp_path)


def test_a_message_that_its_sender_has_given_up_is_no_wrong_number() -> None:
    """Its memory may already hold something else."""

    def rank(comm: Communicator) -> None:
        messages = NodeMessages(comm, comm)
        for number in range(2):
            if comm.rank == 0:
                messages.send(np.ones(3), 1, number)
                if number:
                    messages._slots[1][0].memory[:8] = 7
            comm.barrier()
            if comm.rank == 1:
                messages.recv(np.empty(3), 0, number)
            comm.barrier()

    with pytest.raises(CommunicationError, match="rank 0 closed the connection"):
        run(2, rank)


def test_any_number_of_messages_in_progress_holds_one_descriptor() -> None:
    def rank(comm: Communicator) -> int:
        messages = NodeMessages(comm, comm)
        comm.barrier()
        before = len(os.listdir("/proc/self/fd"))
        comm.barrier()
        found = np.empty(1, int)
        for tag in range(100):
            messages.send(np.array([tag]), 1 - comm.rank, tag)
        for tag in range(100):
            messages.recv(found, 1 - comm.rank, tag)
            assert found[0] == tag
        comm.barrier()
        added = len(os.listdir("/proc/self/fd")) - before
        messages.close()
        return added

    assert max(run(2, rank)) <= 2 + 1  # both ranks are in this process, and one may just be listing it


def test_another_file_at_the_path_of_the_sender_is_not_read() -> None:
    def rank(comm: Communicator) -> None:
        messages = NodeMessages(comm, comm)
        if comm.rank == 0:
            messages._file = shared_memory.GrowingFile(shared_memory.anonymous, "a test")
            messages._file.identity = "0:0"
            messages.send(np.ones(3), 1, 0)
        else:
            with pytest.raises(CommunicationError, match=r"message of rank 0 .* is another file here"):
                messages.recv(np.empty(3), 0, 0)
        messages.close()

    run(2, rank)
