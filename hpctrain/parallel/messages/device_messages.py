"""Messages between pipeline stages that stay on their devices, in the order of `layout/schedules/exchanges.py`.

    hosts     header ⇄ header       over MPI: dtype and shape, or that the step is cancelled
    devices   array  ⇄ array        one grouped send and receive of NCCL

A host queues a transfer only when it has the header of the other one. So NCCL finds both there when it connects them,
and after an exception no GPU is left waiting for a message. A host never waits for its GPU.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any

import numpy as np

from hpctrain.arrays.library import device_arrays_of
from hpctrain.arrays.memory_order import transposed
from hpctrain.collectives.device.transport import DeviceTransport, DeviceWork
from hpctrain.comm.communicator import Communicator, Request, wait_for
from hpctrain.errors import CommunicationError
from hpctrain.layout.schedules.exchanges import with_exchanges
from hpctrain.layout.schedules.instructions import Compute, Instruction
from hpctrain.layout.schedules.schedule import Schedule, forward_only
from hpctrain.parallel.messages.payload import KIND, Empty, Kind, NoGradient

_HEADER = np.dtype([("length", np.int64), ("kind", KIND)])
_NO_ARRAY, _CANCELLED = -1, -2  # instead of the length of the first axis


@dataclass(frozen=True)
class QueuedArrival:
    """Implements `Arrival`."""

    work: DeviceWork
    array: Any

    def wait(self) -> Any:
        """The current stream waits."""
        self.work.wait()
        return self.array


class DeviceMessages:
    """The messages of one stage.

    Attributes:
        evaluation: returns its instructions for the evaluation of a number of micro-batches.
    """

    def __init__(self, comm: Communicator, transport: DeviceTransport, schedule: Schedule) -> None:
        """`comm` is only used for headers. `schedule`: the compute instructions of a step."""
        self._comm, self.transport = comm, transport

        def evaluation(num_micro_batches: int) -> tuple[Instruction, ...]:
            return with_exchanges(forward_only(schedule.placement, num_micro_batches)).instructions[comm.rank]

        self._training = {schedule.micro_batches: with_exchanges(schedule).instructions[comm.rank]}
        self.evaluation = lru_cache(evaluation)
        self._queued: deque[DeviceWork] = deque()
        self._cancellation = _header(_CANCELLED).view(np.uint8)
        self._cancelling: list[Request] = []

    def training(self, num_micro_batches: int, schedule_for: Callable[[int], Schedule]) -> tuple[Instruction, ...]:
        """Return its instructions in a step; see `Plan.schedule_for`."""
        if num_micro_batches not in self._training:
            schedule = schedule_for(num_micro_batches)
            programs = tuple(tuple(x for x in program if isinstance(x, Compute)) for program in schedule.instructions)
            schedule = with_exchanges(replace(schedule, instructions=programs))
            self._training[num_micro_batches] = schedule.instructions[self._comm.rank]
        return self._training[num_micro_batches]

    def exchange(self, peer: int, array: Any, empty: Empty) -> QueuedArrival:
        """Send an array or None to the stage `peer`, and receive what that one passes to this call.

        The array must not change before `finish`. Raises CommunicationError if that stage has called `cancel`.
        """
        own, other, sends = _header(_NO_ARRAY), _header(_NO_ARRAY), []
        if array is not None and not isinstance(array, NoGradient):
            kind = Kind.of(array)
            own["length"], own["kind"] = len(array), kind.encode()
            sends.append((device_arrays_of(array).flat(transposed(array, kind.order), widen=False), peer))
        while self._queued and self._queued[0].test():
            self._queued.popleft().wait()  # frees its arrays
        wait_for([self._comm.isend(own.view(np.uint8), peer), self._comm.irecv(other.view(np.uint8), peer)])
        length, received, receives = int(other["length"][0]), None, []
        if length == _CANCELLED:
            raise CommunicationError(f"stage {peer} has cancelled its message")
        if length != _NO_ARRAY:
            memory, received = Kind.decode(other["kind"]).allocate(length, empty)
            receives.append((memory, peer))
        self._queued.append(self.transport.exchange(sends, receives))
        return QueuedArrival(self._queued[-1], received)

    def finish(self) -> None:
        """Let the current stream wait for all transfers."""
        while self._queued:
            self._queued.popleft().wait()

    def cancel(self) -> None:
        """After an exception: make other stages raise one in their next exchange with this one."""
        others = (peer for peer in range(self._comm.size) if peer != self._comm.rank)
        self._cancelling += [self._comm.isend(self._cancellation, peer) for peer in others]
        self.finish()


def _header(length: int) -> np.ndarray:
    header = np.zeros(1, _HEADER)
    header["length"] = length
    return header
