"""Ranks that go at their own pace: nobody waits, nothing that was told is lost, and all meet at the same step."""

from __future__ import annotations

import time

import numpy as np
import pytest

from hpctrain import Group
from hpctrain.parallel.data.execution_mode import Synchronous
from hpctrain.strategies.asynchronous_mode import Asynchronous, SumChannel

NUM_METRICS, NUM_VOTES = 2, 3
NOTHING = np.zeros(NUM_VOTES)


@pytest.fixture(params=[64, 1], ids=["star", "tree"])
def mode(group: Group, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Asynchronous:
    monkeypatch.setattr("hpctrain.strategies.asynchronous_mode._FAN_OUT", request.param)
    return Asynchronous(group)


def vote(number: int) -> np.ndarray:
    return np.eye(NUM_VOTES)[number]


def agreed(mode: Asynchronous, metrics: list[float], votes: np.ndarray = NOTHING) -> tuple[np.ndarray, np.ndarray]:
    numbers, wanted = np.array(metrics), votes.copy()
    mode.agree(numbers, wanted)
    return numbers, wanted


def test_rank_0_receives_all_metrics_once(group: Group, mode: Asynchronous) -> None:
    steps = 30
    total = np.zeros(NUM_METRICS)
    for step in range(steps):
        time.sleep(0.001 * (group.rank == step % group.size))
        total += agreed(mode, [1.0, step + group.rank])[0]
    votes = NOTHING.copy()
    assert mode.meet(steps, votes) == steps
    mode.add_late(total)  # what was under way when ranks met
    if group.rank == 0:
        expected = sum(steps * rank + sum(range(steps)) for rank in range(group.size))
        np.testing.assert_array_equal(total, [steps * group.size, expected])
    else:
        np.testing.assert_array_equal(total, [steps, sum(range(steps)) + steps * group.rank])
    group.barrier()


def test_ranks_that_were_behind_bring_along_what_they_have_done_since(group: Group, mode: Asynchronous) -> None:
    """Rank 0 is first to come to the meeting, when the others have steps to make."""
    total, step, meeting = np.zeros(NUM_METRICS), 0, None
    while step != meeting:
        step += 1
        time.sleep(0.02 * (group.rank > 0))
        metrics, heard = agreed(mode, [1.0, 0.0], vote(0) if group.rank == 0 and step == 5 else NOTHING)
        total += metrics
        if meeting is None and heard.any():
            meeting = mode.meet(step, heard)
    mode.add_late(total)
    assert total[0] == (step * group.size if group.rank == 0 else step)
    group.barrier()


def test_a_loss_that_is_not_finite_stays_with_its_rank(group: Group, mode: Asynchronous) -> None:
    first, _ = agreed(mode, [np.nan, 1.0])
    assert np.isnan(first[0])
    second, _ = agreed(mode, [1.0, 1.0])
    mode.meet(2, NOTHING.copy())
    third, _ = agreed(mode, [0.0, 0.0])
    num_known = group.size if group.rank == 0 else 1
    assert second[0] + third[0] == num_known
    assert first[1] == 1
    assert second[1] + third[1] == num_known  # else the mean of a step that does not count would be 0
    group.barrier()


@pytest.mark.parametrize("who", [0, -1])
def test_all_meet_where_the_farthest_is(group: Group, mode: Asynchronous, who: int) -> None:
    """One rank votes at its fifth step; ranks are at different steps when the vote arrives."""
    asker = who % group.size
    start = 100  # a resumed run
    step, meeting, wanted = start, None, NOTHING
    deadline = time.monotonic() + 60
    while step != meeting:
        assert time.monotonic() < deadline
        step += 1
        time.sleep(0.002 * (1 + group.rank))
        _, heard = agreed(mode, [0.0, 0.0], vote(1) if group.rank == asker and step >= start + 5 else NOTHING)
        if meeting is None and heard.any():
            meeting = mode.meet(step, heard)
            wanted = heard
            assert meeting >= step
    assert len(set(group.comm.gather_objects(step))) == 1
    np.testing.assert_array_equal(wanted > 0, vote(1) > 0)
    # Votes that were made on the way are forgotten: they may have been this one.
    _, heard = agreed(mode, [0.0, 0.0])
    mode.meet(step + 1, heard)
    assert not heard.any()


def test_who_waits_in_a_step_can_be_met(group: Group, mode: Asynchronous) -> None:
    """All but the last rank wait for something that comes only when the last one goes on; it waits to meet them."""
    last = group.size - 1
    board = group.shared_array(1, np.int64, per="node")
    if group.rank == last:
        for _ in range(2):
            _, heard = agreed(mode, [0.0, 0.0], vote(0))
        meeting = mode.meet(2, heard)
        assert meeting == (5 if last else 2)
        for _ in range(3, meeting + 1):
            agreed(mode, [0.0, 0.0])
        board[0] = 1
    else:
        for _ in range(5):
            agreed(mode, [0.0, 0.0])
        deadline = time.monotonic() + 60
        while not board[0]:
            assert time.monotonic() < deadline
            mode.poll()
        assert mode.has_met
        votes = NOTHING.copy()
        assert mode.meet(5, votes) == 5
        np.testing.assert_array_equal(votes > 0, vote(0) > 0)
    assert not mode.has_met
    group.barrier()


def test_a_rank_that_is_not_ready_sleeps_until_it_is_or_some_rank_votes(group: Group) -> None:
    asked: list[int] = []

    def is_ready(step: int) -> bool:
        asked.append(step)
        return group.rank != 0 or asked.count(step) > 3 if step == 1 else group.rank != 0

    mode = Asynchronous(group, is_ready)
    agreed(mode, [0.0, 0.0])
    assert asked.count(1) == (4 if group.rank == 0 else 1)
    if group.size == 1:
        return
    group.barrier()  # a vote would end the first step of a rank that is still in it
    time.sleep(0.05 * (group.rank == 1))
    _, heard = agreed(mode, [0.0, 0.0], vote(2) if group.rank == 1 else NOTHING)
    if group.rank == 0:
        assert heard[2] > 0
    mode.meet(2, heard)
    assert heard[2] > 0


@pytest.mark.mpi(min_size=2)
def test_a_message_of_after_a_meeting_is_left_for_later(group: Group) -> None:
    """Who is the first to have met may have sent it before others have received all from before."""
    if group.rank > 1:
        return
    channel = SumChannel(group.comm, 1 - group.rank, 1)
    if group.rank == 0:
        channel.send(np.ones(1))
        channel.finish()
        channel.send(np.full(1, 5.0))
        channel.close()
    else:
        time.sleep(0.1)
        assert channel.recv(1) == 1
        assert channel.recv(2) == 5
        time.sleep(0.1)
        assert channel.recv(2) == 0
        channel.close()


def test_in_lockstep_all_hear_of_all_at_once(group: Group) -> None:
    mode = Synchronous(group, group)
    metrics, votes = np.array([1.0, group.rank]), vote(1) * (group.rank == group.size - 1)
    mode.agree(metrics, votes)
    np.testing.assert_array_equal(metrics, [group.size, sum(range(group.size))])
    np.testing.assert_array_equal(votes, vote(1))
    assert mode.meet(7, votes) == 7
