"""Records the calls of a group: time, traffic and flight record; on request, ranks compare their calls."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from types import CodeType, FrameType
from typing import Any, Generic, NoReturn, Protocol, TypeVar

from hpctrain.arrays.library import dtype_name
from hpctrain.collectives.agreement import require_same_call
from hpctrain.collectives.bounded_cache import BoundedCache
from hpctrain.collectives.call_watchers import WATCHERS, announce
from hpctrain.comm.background import BackgroundTask, BackgroundWorker
from hpctrain.comm.call_site import common_frame, user_frame, where
from hpctrain.comm.communicator import Communicator, Request, run, steps_of
from hpctrain.comm.flight_log import NOBODY, TRAINING, words_of
from hpctrain.comm.flight_recorder import Call, FlightRecorder
from hpctrain.comm.operation import Op
from hpctrain.comm.traffic_counter import MeteredCommunicator, TrafficCounter
from hpctrain.errors import CommunicationError

STABLE = "stable"
"""In place of "auto" for sums that reach the weights: it follows the tables, so its bits are those of any release."""

AUTOMATIC = ("auto", STABLE)

T = TypeVar("T")

_DIFFERENT = "all ranks of a group must call the same collective from the same line, but they do not"
_MOST_WORDS = 1024  # programs may create new code objects repeatedly

Key = tuple[str, Any, str | None, int, int]
"""Identifies the texts of a record: operation, dtype, reduction, and the calling position in the code.

Code objects are compared by identity, because hashing them takes a fifth of the time of a short all-reduce.
"""


class Payload(Protocol):
    """The data of a call: any array, or a `PayloadInfo`."""

    @property
    def dtype(self) -> Any:
        """Type of its numbers; "" if it has none."""

    @property
    def nbytes(self) -> int:
        """Size on this rank."""

    @property
    def shape(self) -> Any:
        """Lengths, or a description of what must be the same on all ranks."""


@dataclass(frozen=True)
class PayloadInfo:
    """Implements `Payload` for calls without an array of the same shape on all ranks."""

    dtype: Any = ""
    nbytes: int = 0
    shape: str = ""


NOTHING = PayloadInfo()


class Calls:
    """Records the calls of one group, whose methods use it in `with` statements.

    Attributes:
        recorder: of this process.
        world_ranks: of the ranks of the group, in the world.
        traffic: counts the seconds of calls.
        number: of the last collective.
        watchers: calls are announced unless this is empty.
    """

    def __init__(self, recorder: FlightRecorder, world_ranks: list[int], traffic: TrafficCounter) -> None:
        self.recorder = recorder
        self.world_ranks = world_ranks
        self._begin = recorder.begin
        self._begin_operation: Callable[..., Call] = recorder.begin
        self.traffic = traffic
        self._not_counted = TrafficCounter()
        self._group = recorder.label(world_ranks)
        self.number = 0
        self.watchers = WATCHERS
        self._setup_number = 0
        self._setup_group = f"{self._group} (set-up)"
        if len(world_ranks) > 1:
            recorder.counters[self._group] = lambda: self.number
            recorder.counters[self._setup_group] = lambda: self._setup_number
        # The texts are stored with their code object: while it exists, no other object can have the identity in the
        # key.
        self._words: BoundedCache[Key, tuple[bytes, CodeType]] = BoundedCache(_MOST_WORDS)
        self._check_comm: Communicator | None = None
        self._place: Callable[[Any], str]
        self._of_transports: list[Calls] = []

    @property
    def checked(self) -> bool:
        """Whether ranks compare each collective before it runs."""
        return self._check_comm is not None

    def check(self, comm: Communicator, place: Callable[[Any], str]) -> None:
        """From now on compare each collective on all ranks, with `comm`, which is used for nothing else. All ranks.

        `place` describes the position of an array in shared memory, with the same text on all ranks.
        """
        self._check_comm = comm
        self._place = place
        for calls in self._of_transports:
            calls.check(comm, place)

    def of_transport(self) -> Calls:
        """The record of a communicator of NCCL, which has an order of its own. Seconds of the host are not counted."""
        calls = Calls(self.recorder, self.world_ranks, self._not_counted)
        self.recorder.counters.pop(calls._setup_group, None)
        calls.watchers = self.watchers
        self._of_transports.append(calls)
        if self._check_comm is not None:
            calls.check(self._check_comm, self._place)
        return calls

    def collective(
        self,
        name: str,
        payload: Payload,
        op: Op | None = None,
        root: int = NOBODY,
        algorithm: str = "",
        out: Any = None,
    ) -> Call:
        """Record a collective of all ranks of the group.

        If an algorithm is requested, `out` is the array that it writes to. Raises CommunicationError on all ranks if
        calls are checked and ranks differ.
        """
        if self.watchers:
            announce(self.world_ranks, is_collective=True)
        frame = sys._getframe(2)  # the caller of the group
        words = self.words(name, payload.dtype, frame, op)
        number = self.number = self.number + 1
        call = self._begin_operation(number, payload.nbytes, root, words, self.traffic)
        if self._check_comm is not None:
            self._compare(self._check_comm, call, frame, (name, payload, op, root, algorithm, out))
        return call

    def message(self, name: str, payload: Payload, peer: int) -> Call:
        """Record a message to or from rank `peer` of the group."""
        if self.watchers:
            announce(self.world_ranks, is_collective=False)
        words = self.words(name, payload.dtype, sys._getframe(2))
        return self._begin_operation(0, payload.nbytes, peer, words, self.traffic)

    def piece(self, name: str) -> Call:
        """Record any other operation of this rank that may wait for others, e.g. with `group.comm`."""
        words = self.words(name, "", user_frame(sys._getframe(1)))
        return self._begin(0, 0, NOBODY, words, self.traffic)

    def purpose(self, name: str) -> Call:
        """Record the purpose of the following calls, in which this rank may wait. Their seconds are counted."""
        words = self.words(name, "", user_frame(sys._getframe(1)))
        return self._begin(0, 0, NOBODY, words, self._not_counted)

    def training(self, name: str) -> Callable[[int], Call]:
        """A function that records that this rank reaches this part of a training step, from the user's current line.

        It takes the number of the step, from 1, in which all ranks meet; 0: they do not. The part may contain other
        calls, whose seconds are counted; its own are not.
        """
        words = self.words(name, "", user_frame(sys._getframe(1)), group=self._group + TRAINING)
        return partial(self._begin, num_bytes=0, peer=NOBODY, words=words, traffic=self._not_counted)

    def setup(self, name: str) -> Call:
        """Record a set-up operation of the group's communicator with all its ranks.

        It has a separate counter, and its time is not counted as communication.
        """
        if self.watchers:
            announce(self.world_ranks, is_collective=False)
        number = self._setup_number = self._setup_number + 1
        words = self.words(name, "", sys._getframe(2), group=self._setup_group)
        return self._begin(number, 0, NOBODY, words, self._not_counted)

    def wait(self, name: str, payload: Payload, number: int, peer: int) -> Call:
        """Record a wait for the collective of this rank with this number; for a message, 0, to or from that peer."""
        words = self.words(f"wait for {name}", payload.dtype, sys._getframe(2))
        return self._begin(number, payload.nbytes, peer, words, self.traffic)

    def close(self) -> None:
        """Release the communicator of the checks, and refuse further collectives and messages. All ranks."""
        for calls in (self, *self._of_transports):
            calls._begin_operation = _refuse
            for label in (calls._group, calls._setup_group):
                self.recorder.counters.pop(label, None)
        if self._check_comm is not None:
            self._check_comm.close()

    def words(self, name: str, dtype: Any, frame: FrameType, op: Op | None = None, group: str = "") -> bytes:
        """The texts of the record for such a call made at `frame`."""
        key = (name, dtype, op and op._value_, id(frame.f_code), frame.f_lasti)
        found = self._words.get(key)
        return found[0] if found else self._describe(key, frame, group)

    def _describe(self, key: Key, frame: FrameType, group: str = "") -> bytes:
        """The texts of a record, created once for each calling line and dtype."""
        name, dtype, op, *_ = key
        site = where(frame.f_code, frame.f_lineno)
        words = words_of(name, op or "", dtype_name(dtype), group or self._group, site)
        self._words[key] = words, frame.f_code
        return words

    def _compare(
        self, comm: Communicator, call: Call, frame: FrameType, intent: tuple[str, Payload, Op | None, int, str, Any]
    ) -> None:
        name, payload, op, root, algorithm, out = intent
        shape = payload.shape if isinstance(payload.shape, str) else str(tuple(payload.shape))
        frame = common_frame(frame)
        words = (
            name
            + (f"({op.value})" if op else "")
            + (f" of {dtype_name(payload.dtype)} {shape}".rstrip() if payload.dtype else ""),
            f"from rank {root}" if root != NOBODY else "",
            *(self._ways(payload, out) if algorithm in AUTOMATIC else [f"algorithm {algorithm}"] if algorithm else []),
            f"call {self.number}",
            where(frame.f_code, frame.f_lineno),
        )
        try:
            run(require_same_call(comm, ", ".join(filter(None, words)), problem=_DIFFERENT))
        except BaseException:
            call.end()
            raise

    def _ways(self, payload: Payload, out: Any) -> list[str]:
        """What "auto" depends on besides type and length: the position of the arrays."""
        places = {"": self._place(payload), "out ": self._place(out) if out is not None else ""}
        return [which + place for which, place in places.items() if place]


def _refuse(*_: object) -> NoReturn:
    raise CommunicationError("this group was closed: create another one with split(), or call hpctrain.init() again")


class RecordedCommunicator(MeteredCommunicator):
    """The communicator of a group, which also counts and records set-up calls.

    The package makes these calls itself, without the group, and they are not timed as traffic. Messages and barriers
    belong to calls that the group records.
    """

    def __init__(self, comm: Communicator, traffic: TrafficCounter, calls: Calls) -> None:
        super().__init__(comm, traffic)
        self._calls = calls

    def idle_barrier(self) -> None:
        """Records the call."""
        with self._calls.setup("idle_barrier"):
            super().idle_barrier()

    def gather_objects(self, value: T, root: int | None = None) -> list[T]:
        """Records the call."""
        with self._calls.setup("gather_objects"):
            return super().gather_objects(value, root)


class GroupRequest(Generic[T]):
    """A collective or a message that is in progress, like MPI_Request. The `_async` methods of `Group` return it.

    Until `wait` has returned, do not use an array that the call writes into. An array that the call only reads has been
    copied, so you may change it at once, and you need not wait for a message that you have sent. The operation is
    completed even if nobody waits for it.

    All ranks must start their collectives in the same order, but each rank may wait for them in any order.

    Example:
        request = world.all_reduce_async(np.ones(3))
        outputs = model(x)  # compute while the messages travel
        total = request.wait()
        assert request.test() and total[0] == world.size
    """

    def __init__(
        self,
        call: Call,
        recorded: Callable[[], Call],
        started: Request,
        result: Callable[[Any], T],
        worker: BackgroundWorker | None,
    ) -> None:
        """Created after the block of `call`, in which an operation was `started`.

        `recorded` records a wait for it, and `result` converts the value of `wait` for the caller. `worker` completes
        it if nobody waits; None for an operation on a device.
        """
        call.go_on()
        self._call = call
        self._index = call.index
        self._recorded = recorded
        self._started = started
        self._make_result = result
        self._worker = worker
        self._result: T
        self._has_result = False

    def test(self) -> bool:
        """Return whether `wait` would return at once, like MPI_Test.

        Call `wait` also after `test` has returned True, because the arrays hold the result only after `wait`.
        """
        return self._started.test()

    def wait(self) -> T:
        """Wait until the operation is complete, like MPI_Wait. If the operation has failed, raise its error.

        Returns:
            What the blocking method returns, such as the array of `all_reduce`. Further calls return the same object.
        """
        if not self._has_result:
            with self._recorded():
                self._result = self._make_result(self._started.wait())
            self._has_result = True
            self._call.finish(self._index)
        return self._result

    def __del__(self) -> None:
        """Hand an unfinished transfer to the worker, because MPI uses its memory until it is complete."""
        if self._has_result or isinstance(self._started, BackgroundTask):
            return
        if sys.is_finalizing():
            return
        with suppress(Exception):  # nobody would see the error
            if self._worker is None:
                self._started.wait()
            elif self._worker.process == os.getpid() and not self._started.test():
                self._worker.start(steps_of(self._started))
