"""A communicator that records every message and the step in which it was sent.

The cost of an algorithm is counted in steps: the largest number of messages in a chain in which each message starts
when the one before it is complete. They are counted like Lamport's logical clocks:
- A message belongs to the step after the last completed step of its sender.
- A rank that has waited for a message, sent or received, has completed the step of the message; so has a rank in a
  blocking `send`.
- A blocking `recv` takes at least one step: messages received one after another count as separate steps, even if they
  were sent at the same time. Transfers that are in progress together may share one step.
An algorithm that cuts the block of a step into segments sends more messages in the same number of steps.

Lamport, "Time, clocks, and the ordering of events in a distributed system", CACM 21 (1978).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from hpctrain.comm.communicator import Buffer, Communicator, Request
from hpctrain.comm.traffic_counter import MeteredCommunicator, TrafficCounter


class Message(NamedTuple):
    """One message of this rank: its step, its destination in the group, and its length."""

    step: int
    dest: int
    tag: int
    num_bytes: int


@dataclass
class MessageTrace:
    """The messages sent by one rank, in order, and the number of steps completed."""

    messages: list[Message] = field(default_factory=list)
    steps: int = 0

    @property
    def bytes_sent(self) -> int:
        """The bytes of all messages."""
        return sum(message.num_bytes for message in self.messages)


class TracedRequest:
    """Implements `Request`: a transfer, together with the transfer of its step number."""

    def __init__(self, transfer: Request, step_transfer: Request, step: np.ndarray, trace: MessageTrace) -> None:
        """`step`, int64 (1,), is the buffer of `step_transfer`."""
        self._transfer = transfer
        self._step_transfer = step_transfer
        self._step = step
        self._trace = trace

    def wait(self) -> None:
        """Return when the transfer is complete on this rank, which has then completed its step."""
        self._transfer.wait()
        self._step_transfer.wait()
        self._trace.steps = max(self._trace.steps, int(self._step[0]))

    def test(self) -> bool:
        """Whether it is complete by now."""
        complete = self._transfer.test() and self._step_transfer.test()
        if complete:
            self.wait()
        return complete


class TracingCommunicator(MeteredCommunicator):
    """Implements `Communicator` by another one, and records its messages in `trace`.

    It has no native collectives, because the messages of the library are not visible. All ranks must create it at the
    same time.
    """

    def __init__(self, comm: Communicator, trace: MessageTrace | None = None) -> None:
        """Trace `comm`, by default into a new trace."""
        super().__init__(comm, TrafficCounter())
        self.native = None
        self._steps = comm.split(0, comm.rank)  # the step of every message, in the same order
        self.trace = MessageTrace() if trace is None else trace

    def send(self, buffer: Buffer, dest: int, tag: int = 0) -> None:
        """Records the message."""
        self.isend(buffer, dest, tag).wait()

    def recv(self, buffer: Buffer, source: int, tag: int = 0) -> None:
        """Takes at least one step; a message is recorded by its sender."""
        earlier = self.trace.steps
        self.irecv(buffer, source, tag).wait()
        self.trace.steps = max(self.trace.steps, earlier + 1)

    def isend(self, buffer: Buffer, dest: int, tag: int = 0) -> TracedRequest:
        """Records the message."""
        message = Message(self.trace.steps + 1, dest, tag, buffer.nbytes)
        self.trace.messages.append(message)
        step = np.array([message.step])
        transfer, step_transfer = self._comm.isend(buffer, dest, tag), self._steps.isend(step, dest, tag)
        return TracedRequest(transfer, step_transfer, step, self.trace)

    def irecv(self, buffer: Buffer, source: int, tag: int = 0, at_least: int | None = None) -> TracedRequest:
        """Belongs to the step that its sender has recorded."""
        step = np.zeros(1, np.int64)
        transfer, step_transfer = self._comm.irecv(buffer, source, tag, at_least), self._steps.irecv(step, source, tag)
        return TracedRequest(transfer, step_transfer, step, self.trace)

    def split(self, color: int, key: int = 0) -> TracingCommunicator:
        """The new group uses the same trace."""
        return TracingCommunicator(self._comm.split(color, key), self.trace)

    def create_group(self, ranks: Sequence[int]) -> TracingCommunicator:
        """The new group uses the same trace."""
        return TracingCommunicator(self._comm.create_group(ranks), self.trace)

    def split_by_node(self) -> TracingCommunicator:
        """The new group uses the same trace."""
        return TracingCommunicator(self._comm.split_by_node(), self.trace)

    def close(self) -> None:
        """Closes the communicators for messages and for their steps."""
        self._steps.close()
        super().close()
