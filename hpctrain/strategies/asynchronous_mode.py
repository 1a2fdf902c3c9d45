"""`Asynchronous`: the execution mode in which each rank makes its steps when it is ready."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

import numpy as np

from hpctrain.collectives.group import Group
from hpctrain.comm.backoff import Backoff
from hpctrain.comm.communicator import Communicator, Request
from hpctrain.comm.solo import CompletedRequest, Solo

T = TypeVar("T")

_HUB = 0  # the rank that receives the votes and metrics of all others in asynchronous execution
_FAN_OUT = 64  # ranks that report to one rank; in larger worlds they form a tree
_LONGEST_SLEEP = 2e-3  # seconds, for a rank that is not ready for its next step


class Asynchronous:
    """Implements `ExecutionMode`: each rank makes steps when it is ready; only rank 0 evaluates meanwhile.

        rank 1 ── (metrics, votes) ──┐         ┌── votes of the others ──> rank 1
        rank 2 ── (metrics, votes) ──┤ rank 0  ├── votes of the others ──> rank 2

    Ranks report their progress to rank 0 without waiting: a message is sent when the previous one has arrived. If some
    rank votes, for example to stop, every rank receives the vote, and all synchronise at the step of the fastest rank.
    A suspended rank does not block others until then, and resumes. Above 65 ranks, messages are summed along a tree;
    a suspended rank then also holds back those of the ranks below it.

    A rank that waits for others in the middle of a step must call `poll` meanwhile: they may be waiting for its answer
    to a vote.

    Bytes sent: 8 (number of metrics and votes) per step by every rank except 0, if rank 0 receives as often.
    """

    together = False

    def __init__(self, group: Group, is_ready: Callable[[int], bool] = lambda step: True) -> None:
        """All ranks.

        `is_ready` returns whether this rank may make its n-th step, from 1; until then it sleeps, unless some rank
        votes to meet.
        """
        self.evaluators = Group(Solo())
        self.evaluates = group.rank == _HUB
        self._rank = group.rank
        self._calls = group.calls
        self._comm = group.comm.split(0, group.rank)  # a separate communicator, so that messages are not mixed up
        self._is_ready = is_ready
        self._steps = 0  # steps of this rank since the start, which is the same step for all ranks
        self._meeting_step = 0  # step of the last agreed meeting, counted in the same way
        self._settled: np.ndarray | None = None  # the votes that led to it, until `meet` returns them
        below = range(group.size)[group.rank * _FAN_OUT + 1 :][:_FAN_OUT]
        self._peers = [*below] if self.evaluates else [(group.rank - 1) // _FAN_OUT, *below]
        self._channels: list[SumChannel] = []
        self._late = np.zeros(0)  # metrics received, and not returned yet
        self._votes = np.zeros(0)  # votes of all ranks, as far as they have arrived

    @property
    def has_met(self) -> bool:
        """Set by `poll`."""
        return self._settled is not None

    def is_waited_for(self) -> bool:
        """Determined by the votes that have arrived."""
        self._exchange(np.zeros_like(self._late), np.zeros_like(self._votes))
        return bool(self._votes.any())

    def agree(self, metrics: np.ndarray, votes: np.ndarray) -> None:
        """Sends new numbers, and receives those that have arrived."""
        if not self._steps:
            self._open(len(metrics), len(votes))
        self._steps += 1
        # No rank votes again before the agreed meeting, because it may have been caused by the same vote.
        own = np.zeros_like(votes) if self._steps <= self._meeting_step else votes
        is_finite = bool(np.isfinite(metrics).all())  # otherwise the step is skipped, without the metrics of others
        self._exchange(metrics if is_finite else np.zeros_like(metrics), own)
        backoff = Backoff(seconds_to_yield=0.0, longest_sleep=_LONGEST_SLEEP)
        while not self._votes.any() and not self._is_ready(self._steps):
            backoff.pause()
            self._exchange(np.zeros_like(metrics), np.zeros_like(votes))
        if is_finite:
            self._take_late(metrics)
        votes[...] = self._votes

    def _open(self, num_metrics: int, num_votes: int) -> None:
        """Called in the first step, when the number of metrics is known: the same on all ranks."""
        self._late, self._votes = np.zeros(num_metrics), np.zeros(num_votes)
        self._channels = [SumChannel(self._comm, peer, num_metrics + num_votes) for peer in self._peers]

    def poll(self) -> None:
        """Called during a step while this rank waits for others: if they want to meet, determine where.

        At this point it can only promise to end the current step.
        """
        if self._steps > self._meeting_step:
            self._exchange(np.zeros_like(self._late), np.zeros_like(self._votes))
            if self._votes.any():
                self._settle(np.zeros_like(self._votes))

    def meet(self, step: int, votes: np.ndarray) -> int:
        """Determines the step, unless that was done during the step."""
        if self._settled is None:
            self._settle(votes)
        assert self._settled is not None
        votes[...] = self._settled
        self._settled = None
        return self._meeting_step + step - self._steps

    def add_late(self, metrics: np.ndarray) -> None:
        """Ranks that were behind have made steps since the meeting was determined."""
        self._receive_all(None)
        self._take_late(metrics)

    def _take_late(self, metrics: np.ndarray) -> None:
        metrics += self._late
        self._late[...] = 0

    def gather(self, value: T) -> dict[int, T]:
        """Only the value of this rank."""
        return {self._rank: value}

    def close(self) -> None:
        """Releases its communicator when no message is in progress."""
        if self._channels:
            self._settle(np.zeros_like(self._votes))
            for channel in self._channels:
                channel.close()
        self._comm.close()

    def _exchange(self, metrics: np.ndarray, votes: np.ndarray) -> None:
        """Receive messages that have arrived; votes go to all ranks, and metrics to the hub, which keeps them."""
        upward, from_above = np.concatenate([metrics, votes]), np.zeros(len(votes))
        for channel in self._channels:
            received = channel.recv()
            if channel.peer < self._rank:
                from_above = received[len(metrics) :]
            else:
                upward += received
                if self.evaluates:
                    self._late += received[: len(metrics)]
        votes = upward[len(metrics) :] + from_above
        self._votes += votes
        downward = np.concatenate([np.zeros_like(metrics), votes])
        for channel in self._channels:
            channel.send(upward if channel.peer < self._rank else downward)

    def _settle(self, votes: np.ndarray) -> None:
        """The step at whose end all ranks meet: that of the rank with the most steps. All ranks."""
        gathered = self._receive_all((self._steps, self._votes + votes))
        self._votes[...] = 0
        self._settled = np.sum([its for _, its in gathered], axis=0)
        self._meeting_step = max(steps for steps, _ in gathered)

    def _receive_all(self, value: T) -> list[T]:
        """Receive the metrics of all steps up to now; returns the `value` of each rank. All ranks."""
        for channel in self._channels:
            channel.finish()  # ranks that have not received a vote must receive it
        with self._calls.training("meeting of all ranks")(0):
            self._comm.idle_barrier()  # a wait for the slowest may be long
        gathered = self._comm.gather_objects((value, {channel.peer: channel.num_sent for channel in self._channels}))
        for channel in self._channels:
            self._late += channel.recv(gathered[channel.peer][1][self._rank])[: len(self._late)]
        if self._comm.size > _FAN_OUT + 1:  # some have only reached a rank on their way
            late = self._comm.gather_objects(self._late, root=_HUB)
            self._late[...] = sum(metrics for metrics in late if metrics.size)
        return [value for value, _ in gathered]


class SumChannel:
    """Exchanges sums of 1-D float64 arrays between two ranks: what was added since the last message."""

    def __init__(self, comm: Communicator, peer: int, length: int) -> None:
        self.peer = peer
        self.num_sent = 0
        self._comm = comm
        self._unsent = np.zeros(length)
        self._outgoing = np.zeros(length)
        self._departure: Request = CompletedRequest()
        self._num_received = 0
        self._incoming = np.zeros(length)
        self._arrival = comm.irecv(self._incoming, peer)

    def send(self, numbers: np.ndarray) -> None:
        """Send 1-D float64 `numbers` plus unsent ones, if the last message has arrived; nothing if all are 0."""
        self._unsent += numbers
        if self._unsent.any() and self._departure.test():
            self._departure.wait()
            self._outgoing[...] = self._unsent
            self._unsent[...] = 0
            self._departure = self._comm.isend(self._outgoing, self.peer)
            self.num_sent += 1

    def finish(self) -> None:
        """Send the rest."""
        self._departure.wait()
        self.send(np.zeros_like(self._unsent))

    def close(self) -> None:
        """Send a last message, and receive that of the peer. Both, when all others have arrived."""
        self._departure.wait()
        departure = self._comm.isend(self._outgoing, self.peer)
        self._arrival.wait()
        departure.wait()

    def recv(self, number: int | None = None) -> np.ndarray:
        """The sum of the received numbers; with `number`, of the messages up to that one, after waiting for them.

        Later messages stay for the next call: a peer that has met all ranks may have continued, or sent its last one.
        """
        total = np.zeros(len(self._incoming))
        while self._arrival.test() if number is None else self._num_received < number:
            self._arrival.wait()
            total += self._incoming
            self._num_received += 1
            self._arrival = self._comm.irecv(self._incoming, self.peer)
        return total
