"""Negotiation by name: ranks may submit operations in any order, and all ranks start them in the same order.

    rank 0    submits b, a ──┐                        ┌── b begins, then a
    rank 1    submits a ─────┼── a round: who has what ┤
    rank 1    submits b ─────┘        (all-gather)    └── b begins, then a

In each round ranks exchange the names submitted since the last round. All derive the same result: an operation starts
when every rank has submitted it, in the order in which its name first appeared. A rank takes part in rounds as long as
it waits for a result; ranks that wait for nothing would only delay operations that cannot start without them. All of
this is a task in the background (`comm/background.py`), and so are the operations, while `backward()` continues. If
every rank waits for something that another rank has not submitted, nothing could ever start: then all operations fail,
on all ranks. Operations on GPUs are queued by the task of the rounds itself (`torch_stream.py`).

Sergeev and Del Balso, "Horovod: fast and easy distributed deep learning in TensorFlow", arXiv:1802.05799 (2018), where
rank 0 coordinates all others: that needs a second protocol, and saves messages that matter only with hundreds of ranks.
A channel for each name would need no rounds, but could not detect different shapes, or serve ranks that have joined.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn, TypeVar
from weakref import WeakSet

import numpy as np

from hpctrain.collectives.all_gather import all_gather_text_steps
from hpctrain.collectives.call_watchers import announce
from hpctrain.collectives.group import Group
from hpctrain.collectives.node_collectives import NodeCollectives
from hpctrain.comm.background import BackgroundTask, Condition
from hpctrain.comm.backoff import Backoff, work_while_waiting
from hpctrain.comm.communicator import Communicator, Steps
from hpctrain.comm.rank_ranges import listed_by_rank
from hpctrain.compat.horovod.device_lock import DEVICE_LOCK
from hpctrain.compat.horovod.names import OperationNames
from hpctrain.compat.horovod.sums import ArraySums, ScaleFactors, Summand, in_batches
from hpctrain.compat.horovod.timeline import TIMELINE
from hpctrain.errors import CommunicationError

if TYPE_CHECKING:
    import torch

    from hpctrain.compat.horovod.torch_stream import CollectiveStream, DeviceCall

T = TypeVar("T")

_ROUND_SECONDS = 1e-3  # time after which a rank takes part in a round without news, as in Horovod
_CYCLE_SECONDS = 5e-3  # delay before names are sent for which no thread waits: more may come until then
_STUCK_SECONDS = 10.0  # time that all threads must have waited, because another one may still submit something
_CLOSE = "close"  # name of the last operation
_LINE_BYTES = 1 << 16  # maximum size of a message between the ranks of a node


class HorovodInternalError(CommunicationError, RuntimeError):
    """A collective failed, on every rank that takes part in it."""


class Announcement(NamedTuple):
    """The description of an operation that a rank sends to the others.

    Attributes:
        name: identifies the operation on all ranks; it begins with the kind.
        kind: "allreduce" and so on, for messages.
        alike: a description of everything that must be the same on all ranks.
        summands: dtype and number of elements of each array, if arrays are summed: a rank that has joined then takes
            part with zeros.
        scaling: of their sum.
        problem: why this rank cannot take part; empty if it can.
        device: the type of device, if the operation is a `DeviceCall`.
    """

    name: str
    kind: str
    alike: str = ""
    summands: Sequence[tuple[str, int]] = ()
    scaling: ScaleFactors = ScaleFactors()
    problem: str = ""
    device: str = ""


@dataclass(eq=False)
class Operation:
    """A collective that this rank has submitted.

    Either `arrays`, contiguous ones in host memory, are summed over ranks in place, or `steps` are run with a
    communicator, or `call` is queued on a device. `task` is set once it has started.
    """

    said: Announcement
    steps: Callable[[Communicator], Steps[Any]] | None = None
    arrays: Sequence[np.ndarray] = ()
    call: DeviceCall | None = None
    task: BackgroundTask[Any] | None = field(default=None, init=False)
    submitted: float = field(default=0.0, init=False)  # by `time.perf_counter`


class Negotiation:
    """The negotiation between the ranks of a group that is used for nothing else.

    All ranks create it, in the same order.

    Attributes:
        names: of the operations.
        gpu_of_join: for the zeros of a rank that joins before it has submitted a tensor on a GPU; -1: the group's.
    """

    def __init__(self, group: Group, ranks: Sequence[int], number: int) -> None:
        """`ranks`: the ranks of the group, as shown in messages. `number`: of the process set."""
        self._number = number
        self.gpu_of_join = -1
        self._streams: dict[str, CollectiveStream] = {}  # by type of device
        self._group = group
        group.calls.watchers = []  # any thread may make its calls, so `submit` announces them
        self._ranks = ranks
        self.names = OperationNames()
        self._sums = ArraySums(group)
        self._channel = group.nodes.channel()
        self._node = (
            NodeCollectives(group.node_comm, piece_bytes=_LINE_BYTES) if group.num_nodes == 1 < group.size else None
        )
        self._lock = threading.Lock()  # protects the next three
        self._own: dict[str, Operation] = {}  # operations that have not started
        self._unsaid: list[Operation] = []
        self._rounds: BackgroundTask[None] | None = None
        self._threads: dict[int, threading.Thread] = {}  # threads that have submitted something, or waited
        self._waiting: dict[int, float] = {}  # threads that wait for operations that have not started, and since when
        self._heard: dict[str, dict[int, Announcement]] = {}  # by name and rank
        self._joined: list[int] = []  # ranks that have joined, in this order
        # started operations, which the worker keeps alive until they end
        self._under_way: WeakSet[BackgroundTask[Any]] = WeakSet()

    @property
    def waiting(self) -> list[str]:
        """Names of the operations that this rank has submitted and others have not."""
        with self._lock:
            return list(self._own)

    @property
    def gpu(self) -> torch.device | None:
        """The GPU that this rank has used here."""
        return self._streams["cuda"].device if "cuda" in self._streams else None

    def stream(self, kind: str, device: torch.device | None = None) -> CollectiveStream:
        """The stream for this type of device. It stays on the first `device` that is given."""
        if kind not in self._streams:
            from hpctrain.compat.horovod.torch_stream import CollectiveStream

            place: torch.device | str = device or kind
            if place == "cuda":
                place = self._group.device if self.gpu_of_join < 0 else f"cuda:{self.gpu_of_join}"
            self._streams.setdefault(kind, CollectiveStream(self._group, place))
        return self._streams[kind]

    def submit(self, operation: Operation) -> None:
        """Submit an operation, which starts when all ranks have submitted one with this name.

        Raises ValueError if this rank has already submitted one, and has not waited for it.
        """
        announce(self._group.calls.world_ranks, is_collective=False)
        name = operation.said.name
        operation.submitted = time.perf_counter()
        self._threads[threading.get_ident()] = threading.current_thread()
        with self._lock:
            self.names.take(name, operation, has_result=not operation.said.problem)
            self._own[name] = operation
            self._unsaid.append(operation)
            if self._rounds is None:
                self._rounds = self._group.worker.start(self._talk())

    def wait(self, operation: Operation) -> Any:
        """The result of the operation's steps; raises HorovodInternalError on all ranks if it fails."""
        with self._group.calls.piece(operation.said.name):
            backoff, thread = Backoff(), threading.get_ident()
            self._threads[thread] = threading.current_thread()
            self._waiting[thread] = time.perf_counter()
            try:
                while operation.task is None:  # this thread helps: the worker may be asleep
                    rounds = self._rounds
                    if rounds is not None and rounds.advance():
                        backoff.reset()
                    else:
                        backoff.pause()
            finally:
                del self._waiting[thread]
            try:
                return operation.task.wait()
            finally:
                self.names.release(operation.said.name, operation)

    def run(self, operation: Operation) -> Any:
        """`submit` and `wait`."""
        self.submit(operation)
        return self.wait(operation)

    def has_ended(self, operation: Operation) -> bool:
        """Whether `wait` would return immediately."""
        work_while_waiting()
        has_ended = operation.task is not None and operation.task.test()
        if has_ended:
            self.names.release(operation.said.name, operation)
        return has_ended

    def meet(self, name: str) -> None:
        """Return when all ranks have called this."""
        self.wait(self.come(name))

    def come(self, name: str = _CLOSE) -> Operation:
        """The first half of `meet`, which `wait` completes. After `_CLOSE` this rank submits nothing more."""
        operation = Operation(Announcement(name, "barrier"))
        self.submit(operation)
        return operation

    def leave(self, seconds: float = 0.0) -> None:
        """Take part in no further rounds; operations that have not started after this number of seconds fail."""
        end = time.perf_counter() + seconds
        Backoff().until(lambda: not self.waiting or time.perf_counter() > end)
        if rounds := self._rounds:
            rounds.cancel()

    def close(self) -> None:
        """Operations that some ranks have not submitted fail. All ranks; the group is closed too."""
        self.meet(_CLOSE)  # so all have begun the same
        self.leave()
        Backoff().until(lambda: all(task.has_ended for task in list(self._under_way)))
        self._group.close()

    def _talk(self) -> Steps[None]:
        """Run rounds while this rank waits for a result."""
        try:
            while self._is_waiting():
                yield Condition(partial(self._is_due, time.perf_counter() + _ROUND_SECONDS))
                TIMELINE.mark_cycle()
                with self._lock:
                    unsaid, self._unsaid = self._unsaid, []
                is_stuck = not unsaid and self._is_stuck()
                announced = [is_stuck, *(operation.said for operation in unsaid)]
                texts = yield from self._all_gather_text(json.dumps(announced))
                lines = [json.loads(line) for line in texts]
                yield from self._receive([[Announcement(*said) for said in of_rank] for _, *of_rank in lines])
                if all(is_stuck for is_stuck, *_ in lines):
                    self._end_deadlock()
        except BaseException as failure:
            self._fail_all(failure)
            raise

    def _all_gather_text(self, line: str) -> Steps[list[str]]:
        """The texts of all ranks, in rank order."""
        return all_gather_text_steps(self._channel, line) if self._node is None else self._node.all_gather_text(line)

    def _is_due(self, latest: float) -> bool:
        """Immediately if a thread waits; else after a short delay, so that later operations are sent in the same
        round.
        """
        unsaid = self._unsaid
        if unsaid:
            latest = unsaid[0].submitted + _CYCLE_SECONDS
        return bool(unsaid and self._waiting) or time.perf_counter() > latest

    def _is_waiting(self) -> bool:
        with self._lock:
            if not self._own:
                self._rounds = None
            return bool(self._own)

    def _is_stuck(self) -> bool:
        """Whether nothing can start unless another rank submits an operation.

        Threads that were not started by Python are those of autograd for GPUs, which do nothing after `backward` has
        returned.
        """
        waiting, threads = dict(self._waiting), dict(self._threads)
        busy = (its for thread, its in threads.items() if thread not in waiting and its.is_alive())
        latest = max(waiting.values(), default=inf)
        return latest + _STUCK_SECONDS < time.perf_counter() and all(
            isinstance(thread, threading._DummyThread) for thread in busy
        )

    def _end_deadlock(self) -> None:
        """All ranks are stuck, and each knows it: every operation fails except `close`, which the others will call
        later.
        """
        names = [
            f"{name}, which only rank {' and '.join(str(self._ranks[rank]) for rank in by_rank)} submitted"
            for name, by_rank in self._heard.items()
        ]
        others = f", and {len(names) - 4} more" if len(names) > 4 else ""
        problem = f"all ranks wait for others: for {'; '.join(names[:4])}{others}"
        closing = self._heard.pop(_CLOSE, None)
        for name in [*self._heard, "join"]:
            self._begin(name, _raise(HorovodInternalError(problem)))
        self._heard = {} if closing is None else {_CLOSE: closing}
        self._joined.clear()
        self.names.restart()

    def _receive(self, round_: list[list[Announcement]]) -> Steps[None]:
        """Process the operations that each rank has submitted, in the same way on all ranks."""
        for rank, announcements in enumerate(round_):
            for said in announcements:
                if said.kind == "join":
                    self._joined.append(rank)
                else:
                    self._heard.setdefault(said.name, {})[rank] = said
                    TIMELINE.mark_ready(said.name, self._ranks[rank])
        self._end_without(self._heard.get(_CLOSE, {}).keys())
        others = set(range(self._group.size)).difference(self._joined)
        ready = [name for name, by_rank in self._heard.items() if others <= by_rank.keys()]
        agreed = []
        for name in ready:
            by_rank = self._heard.pop(name)
            if problem := self._problem(by_rank):
                self._begin(name, _raise(HorovodInternalError(problem)))
            else:
                agreed.append(next(iter(by_rank.values())))
        if on_device := [said for said in agreed if said.device]:  # before `close` begins, which ends the rounds
            yield from DEVICE_LOCK.run(self._number, self._all_gather_text, partial(self._queue, on_device))
        sums = []
        for said in agreed:
            if said.summands and not said.device:
                sums.append(said)
            else:
                self._begin_steps(said.name)
        if sums:
            self._begin_sums(sums)
        if len(self._joined) == self._group.size:
            last = self._ranks[self._joined[-1]]
            self._joined = []
            self._begin("join", _return(last))

    def _end_without(self, closing: Set[int]) -> None:
        """Operations that these ranks have not submitted fail, because they never will."""
        missing = {name: set(closing).difference(by_rank) for name, by_rank in self._heard.items() if name != _CLOSE}
        if self._joined:
            missing["join"] = set(closing).difference(self._joined)
        for name, ranks in missing.items():
            if ranks:
                self._heard.pop(name, None)
                who = " and ".join(str(self._ranks[rank]) for rank in sorted(ranks))
                self._begin(name, _raise(HorovodInternalError(f"{name}: rank {who} has called shutdown(), or ended")))
        if missing.get("join"):
            self._joined.clear()

    def _problem(self, by_rank: dict[int, Announcement]) -> str:
        """Why ranks cannot run this operation together, with the description of each; empty if they can."""
        said = next(iter(by_rank.values()))
        for rank, other in by_rank.items():
            if other.problem:
                return f"{said.name}: rank {self._ranks[rank]}: {other.problem}"
        if len({other.alike for other in by_rank.values()}) > 1:
            listed = listed_by_rank((self._ranks[rank], by_rank[rank].alike) for rank in sorted(by_rank))
            return f"{said.name} is not the same on all ranks: {listed}"
        if len(by_rank) < self._group.size and not said.summands and said.kind != "barrier":
            return (
                f"{said.name} ({said.alike}): rank {self._ranks[self._joined[0]]} has called join(), "
                "which only supports allreduce with op=Sum and op=Average"
            )
        return ""

    def _begin(self, name: str, steps: Steps[Any]) -> None:
        with self._lock:
            operation = self._own.pop(name, None)  # None on a rank that has joined
        if operation is not None:
            operation.task = self._start(TIMELINE.timed(name, operation.said.kind, operation.submitted, steps))

    def _start(self, steps: Steps[T]) -> BackgroundTask[T]:
        task = self._group.worker.start(steps)
        self._under_way.add(task)
        return task

    def _begin_steps(self, name: str) -> None:
        with self._lock:
            operation = self._own.get(name)
        if operation is None or operation.steps is None:
            self._begin(name, _return(None))  # a barrier, or queued on a device
        else:
            self._begin(name, operation.steps(self._group.nodes.channel_of_call()))

    def _queue(self, agreed: list[Announcement]) -> None:
        """Queue these operations on their device; ranks that have joined add zeros."""
        sums: dict[CollectiveStream, dict[str, tuple[DeviceCall, ScaleFactors]]] = {}
        for said in agreed:
            stream, operation = self.stream(said.device), self._own.get(said.name)
            call = operation.call if operation and operation.call else stream.zeros(said.summands)
            if said.summands:
                sums.setdefault(stream, {})[said.name] = call, ScaleFactors(*said.scaling)
            else:
                stream.run(call)
        for stream, by_name in sums.items():
            stream.add_up(by_name)

    def _begin_sums(self, sums: list[Announcement]) -> None:
        """Short arrays of one dtype are sent together, and ranks that have joined add zeros."""
        under_way: dict[str, list[BackgroundTask[None]]] = {said.name: [] for said in sums}
        with self._lock:
            operations = {said.name: self._own.get(said.name) for said in sums}
        summands = []
        for said in sums:
            operation = operations[said.name]
            zeros = (np.zeros(size, dtype) for dtype, size in said.summands)
            arrays = zeros if operation is None else operation.arrays
            summands += [Summand(said.name, array, ScaleFactors(*said.scaling)) for array in arrays]
        for batch in in_batches(summands):
            task = self._start(self._sums.begin(batch))
            for summand in batch:
                under_way[summand.name].append(task)
        for name, operation in operations.items():
            if operation is not None and len(under_way[name]) == 1 and not TIMELINE.is_on:
                with self._lock:  # a thread that waits for it runs its steps itself
                    operation.task = under_way[name][0]
                    del self._own[name]
            elif operation is not None:
                self._begin(name, _after(under_way[name]))

    def _fail_all(self, failure: BaseException) -> None:
        """Let all operations fail, so that nobody waits for a result that will not come."""
        with self._lock:
            failed = list(self._own.values())
            self._own.clear()
            self._unsaid.clear()
            self._rounds = None
        why = repr(failure) if isinstance(failure, Exception) else "this rank has left"
        for operation in failed:
            problem = f"{operation.said.name} had not begun on all ranks: {why}"
            operation.task = BackgroundTask(_raise(HorovodInternalError(problem)))


def _after(tasks: list[BackgroundTask[None]]) -> Steps[None]:
    for task in tasks:
        yield task
        task.wait()


def _return(value: Any) -> Steps[Any]:
    yield from ()
    return value


def _raise(failure: Exception) -> Steps[NoReturn]:
    yield from ()
    raise failure
