"""The communicator over MPI. The only file that imports mpi4py.

Before MPI 4.0, so in Open MPI 4 and 5, counts and offsets are 32-bit numbers. Buffers of any size are accepted here,
and no count above `MOST_BYTES` reaches MPI: a longer message is one element of a derived datatype, and collectives
and one-sided operations are made piece by piece.
"""

from __future__ import annotations

import faulthandler
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from typing import Any, ClassVar, NoReturn, TypeVar, cast
from zlib import crc32

import mpi4py
import numpy as np

# A script that has imported mpi4py.MPI first may have told it to leave MPI_Finalize to the script.
IS_FINALIZED_AT_EXIT = "mpi4py.MPI" not in sys.modules or bool(
    mpi4py.rc.initialize if mpi4py.rc.finalize is None else mpi4py.rc.finalize
)
mpi4py.rc.initialize = False  # `start` does it, once it is known that the library fits its launcher
mpi4py.rc.finalize = True  # all the same, at the end of the process

from mpi4py import MPI  # noqa: E402

from hpctrain.comm.backoff import Backoff, idle  # noqa: E402
from hpctrain.comm.communicator import Buffer, PreparedAllReduce, bytes_of, flush_output  # noqa: E402
from hpctrain.comm.object_gather import ObjectGather  # noqa: E402
from hpctrain.comm.operation import Op  # noqa: E402
from hpctrain.comm.shared_memory import shared_segments  # noqa: E402
from hpctrain.errors import CommunicationError, EnvironmentProblem, SettingsError  # noqa: E402

T = TypeVar("T")

MOST_BYTES = 2**30
"""Of a piece. Well below 2 GiB, because libraries also count the bytes of elements, with headers, in 32 bits."""

_OPS = {Op.SUM: MPI.SUM, Op.MEAN: MPI.SUM, Op.MIN: MPI.MIN, Op.MAX: MPI.MAX, Op.PRODUCT: MPI.PROD}
_BOOL_OPS = {Op.SUM: MPI.LOR, Op.MAX: MPI.LOR, Op.PRODUCT: MPI.LAND, Op.MIN: MPI.LAND}
_THREAD_LEVELS = {
    "single": MPI.THREAD_SINGLE,
    "funneled": MPI.THREAD_FUNNELED,
    "serialized": MPI.THREAD_SERIALIZED,
    "multiple": MPI.THREAD_MULTIPLE,
}
_SECONDS_TO_START = 60
_SECONDS_TO_FORWARD = 0.3  # that a daemon on another node takes to pass on what a rank has printed
_HEAD_BYTES = 64  # at the beginning of each rank's part of a window, for the count of updates
_SPINS = range(50)  # some microseconds, in which a rank on another core will usually answer
_SECONDS_TO_YIELD = 1e-4  # a yield reaches the ranks of this node alone, and Linux wakes a sleeper in half of that
# seconds: in this time 60 KB arrive at 1 Gbit/s, which fit into the system's buffers; MPI needs polling
_LONGEST_SLEEP = 5e-4

_OPEN_WINDOWS: list[MpiWindow] = []  # oldest first, so that all ranks free them in the same order
_LAST_MEETING: list[MPI.Intracomm] = []  # at most one: a communicator of all ranks, which is used for nothing else
BEFORE_FINALIZE: list[Callable[[], None]] = []  # these end the threads that call MPI


def _wait(test: Callable[[], bool]) -> None:
    """Return when `test`, the MPI_Test of a request, is true. All waits for other ranks use this function.

    It replaces MPI_Wait, which keeps its core busy.
    """
    for _ in _SPINS:
        if test():
            return
    Backoff(_SECONDS_TO_YIELD, _LONGEST_SLEEP).until(test)


def _meet(comm: MPI.Comm) -> None:
    """Called before an operation for which MPI has only a blocking form that keeps the core busy: afterwards all ranks
    are about to call it.
    """
    _wait(comm.Ibarrier().Test)


def _as_one_element(post: Callable[..., MPI.Request], buffer: Buffer, peer: int, tag: int) -> MPI.Request:
    """Start to send or receive a long buffer.

    It stays a single message. Pieces could mix with the messages of another thread, and a receiver would have to know
    their number.
    """
    num_pieces, rest = divmod(buffer.nbytes, MOST_BYTES)
    piece = MPI.BYTE.Create_contiguous(MOST_BYTES)
    whole = MPI.Datatype.Create_struct([num_pieces, rest], [0, buffer.nbytes - rest], [piece, MPI.BYTE]).Commit()
    try:
        return post([bytes_of(buffer), 1, whole], peer, tag)
    finally:  # MPI keeps them until the transfer is complete
        whole.Free()
        piece.Free()


def _pieces(buffer: Buffer) -> Sequence[Buffer]:
    """Consecutive parts of at most `MOST_BYTES` of a `Buffer`, with its dtype."""
    if buffer.nbytes <= MOST_BYTES:
        return (buffer,)
    itemsize = buffer.dtype.itemsize
    starts = range(0, buffer.size, length := MOST_BYTES // itemsize)
    flat = np.frombuffer(bytes_of(buffer), buffer.dtype)
    return [flat[start : start + length] for start in starts]


def start(name: str = "this process", stop_after: float = 0.0, level: str = "") -> None:
    """Start MPI, unless it is started. If this takes long, print that this process, called `name`, is still waiting.

    If MPI_Init takes longer than `stop_after` seconds, the process ends with exit code 1; 0: never. `level` is the
    thread level to request; by default that of mpi4py, which is "multiple" unless MPI4PY_RC_THREAD_LEVEL names another.

    MPI_Init holds the interpreter lock, so no Python thread could print. The thread of `faulthandler` is written in C,
    but it prints only the current position in the code: so the message is passed as the file name of this position.
    """
    if not MPI.Is_initialized():
        seconds = stop_after or _SECONDS_TO_START
        message = f"{name} has waited for {seconds:g} s in MPI_Init: other ranks have not started, or do not answer"
        requested = _THREAD_LEVELS.get(level or mpi4py.rc.thread_level, MPI.THREAD_MULTIPLE)
        faulthandler.dump_traceback_later(seconds, exit=stop_after > 0, file=2)
        try:
            exec(compile("start(level)", message, "exec"), {"start": MPI.Init_thread, "level": requested})
        finally:
            faulthandler.cancel_dump_traceback_later()


def thread_level() -> str:
    """The thread level that MPI provides, e.g. "multiple"; empty before its start and after its end."""
    if not MPI.Is_initialized() or MPI.Is_finalized():
        return ""
    provided = MPI.Query_thread()
    return next(name for name, level in _THREAD_LEVELS.items() if level == provided)


def finish() -> None:
    """End MPI if it was started and has not been ended. All ranks."""
    if MPI.Is_initialized() and not MPI.Is_finalized():
        _meet(MPI.COMM_WORLD)
        MPI.Finalize()


def prepare_finalize() -> bool:
    """Wait for the other ranks to end, and free the windows that are still open, unless MPI has been ended. All ranks.

    Returns whether all ranks of the launch have met. They cannot if only a part of them uses this library.
    """
    if MPI.Is_finalized():
        return False
    has_all_ranks = bool(_LAST_MEETING)
    if MPI.COMM_SELF.Get_attr(_finalize_key()):
        MPI.COMM_SELF.Delete_attr(_finalize_key())
    return has_all_ranks


@cache
def _finalize_key() -> int:
    """The key of an attribute of MPI_COMM_SELF. MPI_Finalize begins by deleting these attributes (MPI 4.1, section
    11.2.4), so a program that calls it itself takes part in the last meeting too.
    """

    def meet_and_free(*_: object) -> None:
        while BEFORE_FINALIZE:
            BEFORE_FINALIZE.pop()()
        if _LAST_MEETING:
            idle().until(_LAST_MEETING[0].Ibarrier().Test)
            _LAST_MEETING.pop().Free()
        while _OPEN_WINDOWS:  # with an open window, MPICH over libfabric aborts in MPI_Finalize
            _OPEN_WINDOWS[0].close()

    return MPI.Comm.Create_keyval(delete_fn=meet_and_free)


def free_windows_in_finalize() -> None:
    """Have MPI_Finalize begin with the work of `prepare_finalize`, if that is still to be done."""
    if not MPI.COMM_SELF.Get_attr(_finalize_key()):
        MPI.COMM_SELF.Set_attr(_finalize_key(), True)


def arrange_last_meeting(of: MPI.Intracomm | None, *, can_wait: bool) -> bool:
    """Let `prepare_finalize` wait for all ranks of the launch, if `of` has them or is None. All ranks of `of`.

    Returns whether it will. It does not unless each rank `can_wait`.
    """
    comm = MPI.COMM_WORLD if of is None else of
    if not _LAST_MEETING and MPI.Comm.Compare(comm, MPI.COMM_WORLD) != MPI.UNEQUAL:
        _meet(comm)
        if comm.allreduce(can_wait, MPI.LAND):
            _LAST_MEETING.append(comm.Dup())
    return bool(_LAST_MEETING)


@cache
def _duplicate_key() -> int:
    """The attribute key under which our duplicate of a communicator is stored on the communicator itself, as MPI
    recommends to libraries.

    Connecting again finds it there (MPI 4.1, section 7.7); this module keeps no communicator.
    """
    return MPI.Comm.Create_keyval(nopython=False)


def world(of: MPI.Intracomm = MPI.COMM_WORLD) -> MpiCommunicator:
    """The ranks of this communicator, on the library's own duplicate of it. All ranks of it at the first call.

    Further calls return the same object.
    """
    comm = of.Get_attr(_duplicate_key())
    if not isinstance(comm, MpiCommunicator):
        _meet(of)
        comm = MpiCommunicator(of.Dup(), stays_open=True)
        of.Set_attr(_duplicate_key(), comm)
    return comm


def num_started() -> int:
    """The number of ranks that MPI has connected."""
    return MPI.COMM_WORLD.size


def intracommunicator(comm: Any) -> MPI.Intracomm:
    """A communicator of the user, if `world` can use it; otherwise raises SettingsError."""
    if not isinstance(comm, MPI.Comm):
        problem = "it must be a communicator of mpi4py, such as MPI.COMM_WORLD.Split(color)"
    elif comm == MPI.COMM_NULL:
        problem = "this rank is not in the communicator (MPI.COMM_NULL): only call init() on the ranks that are"
    elif comm.Is_inter():
        problem = "an inter-communicator connects two groups: pass that of one group, or inter.Merge() for both"
    else:
        return cast(MPI.Intracomm, comm)
    raise SettingsError(f"init(comm={comm!r}): {problem}")


def has_same_ranks(comm: MPI.Intracomm, own: object) -> bool:
    """Whether `own`, a communicator of this package, has the ranks of `comm` in the same order."""
    return isinstance(own, MpiCommunicator) and own.is_congruent(comm)


class MpiRequest:
    """Implements `Request`; keeps the buffer alive until the transfer is done."""

    def __init__(self, request: MPI.Request, buffer: Buffer) -> None:
        self._request = request
        self._buffer = buffer

    def wait(self) -> None:
        """Return when the transfer is complete on this rank."""
        _wait(self._request.Test)

    def test(self) -> bool:
        """Whether it is complete by now."""
        return self._request.Test()


class MpiRequests:
    """Implements `Request` for the pieces of a long buffer."""

    def __init__(self, requests: Sequence[MpiRequest]) -> None:
        self._requests = requests

    def wait(self) -> None:
        """Return when all are complete on this rank."""
        _wait(self.test)

    def test(self) -> bool:
        """Whether all are complete by now."""
        return all(request.test() for request in self._requests)


class MpiReceive:
    """Implements `Request` for a receive, and checks the length: MPI accepts shorter messages."""

    __slots__ = ("_buffer", "_lock", "_pending", "_problem", "_request", "_shortest", "_source", "_status")

    def __init__(
        self, request: MPI.Request, buffer: Buffer, source: int, at_least: int | None, pending: set[MpiReceive]
    ) -> None:
        """It is a member of `pending` until it is complete."""
        self._request = request
        self._buffer = buffer
        self._source = source
        self._shortest = buffer.nbytes if at_least is None else at_least
        self._status = MPI.Status()
        self._problem: str | None = None  # "": none; None: it is not complete
        self._lock = threading.Lock()  # MPI forbids that one thread cancels a request while another tests it
        self._pending = pending
        pending.add(self)

    def wait(self) -> None:
        """Return when the message has arrived; raises CommunicationError if it has another length."""
        _wait(self.test)

    def test(self) -> bool:
        """Whether the message has arrived; raises the same errors as `wait`."""
        with self._lock:
            if self._problem is None:
                self._poll()
        if self._problem:
            raise CommunicationError(self._problem)
        return self._problem is not None

    def cancel(self) -> None:
        """Withdraw the receive. It stays pending if its message has begun to arrive."""
        with self._lock:
            if self._problem is None:
                self._request.Cancel()
                self._poll()

    def _poll(self) -> None:
        try:
            if not self._request.Test(self._status):
                return
            length = self._status.Get_count()
            if length < 0:  # MPI_UNDEFINED: it needs more than 32 bits
                length = self._status.Get_elements(MPI.BYTE)
            if self._status.Is_cancelled():
                self._problem = f"the group was closed before a message from rank {self._source} arrived"
            else:
                self._problem = "" if length >= self._shortest else self._refusal(f"{length}")
        except MPI.Exception as error:
            if error.Get_error_class() != MPI.ERR_TRUNCATE:
                raise
            self._problem = self._refusal(f"more than {self._buffer.nbytes}")
        self._pending.discard(self)

    def _refusal(self, length: str) -> str:
        return f"a message of {length} bytes from rank {self._source} for a buffer of {self._buffer.nbytes}"


class MpiCollectives:
    """Implements `NativeCollectives`."""

    def __init__(self, comm: MPI.Intracomm) -> None:
        self._comm = comm

    def all_reduce(self, buffer: Buffer, op: Op) -> None:
        """MPI_Allreduce in place."""
        if buffer.nbytes > MOST_BYTES:
            for piece in _pieces(buffer):
                self.all_reduce(piece, op)
        else:
            self._comm.Allreduce(MPI.IN_PLACE, buffer, _mpi_op(op, buffer.dtype))

    def prepared(self, num_bytes: int, dtype: np.dtype[Any], op: Op) -> PreparedAllReduce:
        """MPI_Allreduce in place, for any length."""
        if num_bytes > MOST_BYTES:
            return PreparedAllReduce(lambda buffer: self.all_reduce(buffer, op))
        call, in_place, mpi_op = self._comm.Allreduce, MPI.IN_PLACE, _mpi_op(op, dtype)
        # passing op= by name takes a third longer
        return PreparedAllReduce(lambda buffer: call(in_place, buffer, mpi_op))

    def all_reduce_async(self, buffer: Buffer, op: Op) -> MpiRequest | MpiRequests:
        """MPI_Iallreduce in place."""
        if buffer.nbytes > MOST_BYTES:  # all start now, because ranks must start collectives in the same order
            return MpiRequests([cast(MpiRequest, self.all_reduce_async(piece, op)) for piece in _pieces(buffer)])
        return MpiRequest(self._comm.Iallreduce(MPI.IN_PLACE, buffer, _mpi_op(op, buffer.dtype)), buffer)

    def broadcast(self, buffer: Buffer, root: int) -> None:
        """MPI_Bcast."""
        for piece in _pieces(buffer):
            self._comm.Bcast(piece, root)


class MpiCollectivesWithoutThreads(MpiCollectives):
    """Implements `NativeCollectives` where no thread runs background tasks, which other ranks may wait for first.

    A blocking call of MPI would stop them, so ranks meet before it, in a wait that runs them.
    """

    def all_reduce(self, buffer: Buffer, op: Op) -> None:
        """MPI_Ibarrier and MPI_Allreduce."""
        _meet(self._comm)
        super().all_reduce(buffer, op)

    def prepared(self, num_bytes: int, dtype: np.dtype[Any], op: Op) -> PreparedAllReduce:
        """The same as `all_reduce`."""
        return PreparedAllReduce(lambda buffer: self.all_reduce(buffer, op))

    def broadcast(self, buffer: Buffer, root: int) -> None:
        """MPI_Ibarrier and MPI_Bcast."""
        _meet(self._comm)
        super().broadcast(buffer, root)


class MpiWindow:
    """Implements `Window` by passive-target one-sided operations, each complete at its target when the call returns.

    `add` is MPI_Accumulate, which is atomic for each element. If the network cannot access the memory of another node
    by itself, an operation waits until its target calls MPI.
    """

    def __init__(self, comm: MPI.Intracomm, num_bytes: int) -> None:
        """All ranks."""
        _meet(comm)
        try:
            self._window = MPI.Win.Allocate(_HEAD_BYTES + num_bytes, 1, comm=comm)
        except MPI.Exception as error:
            problem = EnvironmentProblem(
                f"{library()} cannot make a window of {num_bytes} bytes for one-sided communication ({error}). Its "
                "settings may allow none between nodes; with Open MPI try OMPI_MCA_osc=ucx,sm, or in version 4 "
                "OMPI_MCA_osc=pt2pt,sm with comm.thread_level=serialized"
            )
            problem.is_everywhere = True
            raise problem from None
        with self._locked(comm.rank, MPI.LOCK_EXCLUSIVE):
            np.frombuffer(cast(Any, self._window.tomemory()), np.uint8).fill(0)
        _meet(comm)
        self._comm = comm.Dup()  # the window may outlive its group
        _OPEN_WINDOWS.append(self)

    @contextmanager
    def _locked(self, rank: int, kind: int) -> Iterator[None]:
        self._window.Lock(rank, kind)
        try:
            yield
        finally:
            self._window.Unlock(rank)

    def _access(self, call: Callable[..., None], buffer: np.ndarray, rank: int, offset: int, lock: int) -> None:
        with self._locked(rank, lock):
            for piece in _pieces(buffer):
                call(piece, rank, _HEAD_BYTES + offset)
                offset += piece.nbytes

    def put(self, values: np.ndarray, rank: int, offset: int) -> None:
        """MPI_Put."""
        self._access(self._window.Put, values, rank, offset, MPI.LOCK_SHARED)

    def get(self, into: np.ndarray, rank: int, offset: int) -> None:
        """MPI_Get."""
        self._access(self._window.Get, into, rank, offset, MPI.LOCK_SHARED)

    def add(self, values: np.ndarray, rank: int, offset: int) -> None:
        """MPI_Accumulate."""
        self._access(self._window.Accumulate, values, rank, offset, MPI.LOCK_SHARED)

    def add_alone(self, values: np.ndarray, rank: int, offset: int) -> None:
        """MPI_Accumulate with an exclusive lock."""
        self._access(self._window.Accumulate, values, rank, offset, MPI.LOCK_EXCLUSIVE)

    def count_update(self) -> int:
        """MPI_Fetch_and_op on rank 0."""
        return self._fetch(MPI.SUM)

    @property
    def num_updates(self) -> int:
        """MPI_Fetch_and_op without a change."""
        return self._fetch(MPI.NO_OP)

    def _fetch(self, op: MPI.Op) -> int:
        one, before = np.ones(1, np.int64), np.empty(1, np.int64)
        with self._locked(0, MPI.LOCK_SHARED):
            self._window.Fetch_and_op(one, before, 0, 0, op)
        return int(before[0])

    def close(self) -> None:
        """MPI_Win_free."""
        if self in _OPEN_WINDOWS:
            _OPEN_WINDOWS.remove(self)
            _meet(self._comm)
            self._window.Free()
            self._comm.Free()


class MpiCommunicator:
    """Implements `Communicator` on an intracommunicator that belongs to this library."""

    _several_hosts: ClassVar[bool] = False  # as far as is known

    def __init__(self, comm: MPI.Intracomm, on_node: MPI.Group | None = None, *, stays_open: bool = False) -> None:
        """`on_node`: the ranks of its parent on this node. `stays_open`: later calls of `world` use it again."""
        self._comm = comm
        self._on_node = on_node
        self._stays_open = stays_open
        self._receives: set[MpiReceive] = set()  # that are not known to be complete
        self.rank = comm.rank
        self.size = comm.size
        self.library = library()
        self._object_tag = cast(int, MPI.COMM_WORLD.Get_attr(MPI.TAG_UB))
        self.largest_tag = self._object_tag - 1
        self.native = MpiCollectives(comm) if thread_level() == "multiple" else MpiCollectivesWithoutThreads(comm)

    def send(self, buffer: Buffer, dest: int, tag: int = 0) -> None:
        """MPI_Isend."""
        if buffer.nbytes > MOST_BYTES:
            self.isend(buffer, dest, tag).wait()
        else:
            _wait(self._comm.Isend(buffer, dest, tag).Test)

    def recv(self, buffer: Buffer, source: int, tag: int = 0) -> None:
        """MPI_Irecv."""
        self.irecv(buffer, source, tag).wait()

    def isend(self, buffer: Buffer, dest: int, tag: int = 0) -> MpiRequest:
        """MPI_Isend."""
        if buffer.nbytes > MOST_BYTES:
            return MpiRequest(_as_one_element(self._comm.Isend, buffer, dest, tag), buffer)
        return MpiRequest(self._comm.Isend(buffer, dest, tag), buffer)

    def irecv(self, buffer: Buffer, source: int, tag: int = 0, at_least: int | None = None) -> MpiReceive:
        """MPI_Irecv."""
        if buffer.nbytes > MOST_BYTES:
            request = _as_one_element(self._comm.Irecv, buffer, source, tag)
        else:
            request = self._comm.Irecv(buffer, source, tag)
        return MpiReceive(request, buffer, source, at_least, self._receives)

    def barrier(self) -> None:
        """MPI_Ibarrier."""
        _meet(self._comm)

    def idle_barrier(self) -> None:
        """MPI_Ibarrier, with sleeps between two polls."""
        idle().until(self._comm.Ibarrier().Test)

    def progress(self, awaited: int) -> None:
        """MPI_Iprobe: any call of MPI makes progress on all transfers."""
        self._comm.Iprobe(awaited)

    def gather_objects(self, value: T, root: int | None = None) -> list[T]:
        """By messages. MPI's collectives would need a meeting before them, and another for the lengths."""
        return ObjectGather(self.rank, self.size, self._send_object, self._receive_object).gather(value, root)

    def _send_object(self, message: bytes, dest: int) -> MpiRequest:
        return self.isend(np.frombuffer(message, np.uint8), dest, self._object_tag)

    def _receive_object(self, source: int) -> memoryview:
        status = MPI.Status()
        _wait(lambda: self._comm.Iprobe(source, self._object_tag, status))
        message = np.empty(status.Get_elements(MPI.BYTE), np.uint8)
        self.recv(message, source, self._object_tag)
        return message.data

    def shared_memory(self, num_bytes: int, purpose: str = "an array") -> list[np.ndarray]:
        """Uses mapped files, not an MPI window; `docs/architecture.md` explains why."""
        return shared_segments(self, num_bytes, purpose)

    def window(self, num_bytes: int) -> MpiWindow:
        """MPI_Win_allocate."""
        return MpiWindow(self._comm, num_bytes)

    def split(self, color: int, key: int = 0) -> MpiCommunicator:
        """MPI_Comm_split."""
        _meet(self._comm)
        return MpiCommunicator(cast(MPI.Intracomm, self._comm.Split(color, key)), self._on_node)

    def create_group(self, ranks: Sequence[int]) -> MpiCommunicator:
        """MPI_Comm_create_group."""
        members = self._comm.Get_group().Incl(ranks)
        tag = crc32(str(list(ranks)).encode()) % 2**15  # some of these ranks may create another group at the same time
        return MpiCommunicator(self._comm.Create_group(members, tag), self._on_node)

    def split_by_node(self) -> MpiCommunicator:
        """MPI_Comm_split_type with MPI_COMM_TYPE_SHARED; after that, its parts need no message between nodes."""
        if self._on_node is not None:
            everybody = self._comm.Get_group()
            return self.create_group(MPI.Group.Intersection(everybody, self._on_node).Translate_ranks(None, everybody))
        _meet(self._comm)
        node = cast(MPI.Intracomm, self._comm.Split_type(MPI.COMM_TYPE_SHARED))
        self._on_node = node.Get_group()
        MpiCommunicator._several_hosts |= node.size < self.size
        return MpiCommunicator(node, self._on_node)

    def abort(self, code: int) -> NoReturn:
        """MPI_Abort, after all output has left this process and its node, because launchers discard buffered output."""
        flush_output()
        if MpiCommunicator._several_hosts:
            time.sleep(_SECONDS_TO_FORWARD)
        MPI.COMM_WORLD.Abort(code)
        raise SystemExit(code)

    def close(self) -> None:
        """Cancel its receives and free the communicator, unless it is that of the world, which is used again."""
        if self._stays_open:
            return
        # With UCX, a receive that is still posted would take a message of the next communicator with this number.
        for receive in self._receives.copy():
            receive.cancel()
        # MPICH would deliver messages that nobody has received to the next communicator. A probe may only fetch them.
        if not (self._receives or self._comm.Iprobe() or self._comm.Iprobe()):
            self._comm.Free()

    def is_congruent(self, comm: MPI.Intracomm) -> bool:
        """MPI_Comm_compare."""
        return MPI.Comm.Compare(self._comm, comm) in (MPI.IDENT, MPI.CONGRUENT)


def library() -> str:
    """Name and version of the MPI library that is loaded, e.g. "Open MPI 5.0.11"."""
    name, version = MPI.get_vendor()
    return f"{name} {'.'.join(map(str, version))}"


def _mpi_op(op: Op, dtype: np.dtype[Any]) -> MPI.Op:
    if op.may_meet_nan(dtype):
        return _as_numpy(op, dtype)
    # MPI has no sum of logicals; in NumPy the sum of bools is a logical or, and the product a logical and.
    return (_BOOL_OPS if dtype.kind == "b" else _OPS)[op]


@cache
def _as_numpy(op: Op, dtype: np.dtype[Any]) -> MPI.Op:
    """An MPI operation for cases in which MPI's own differs from NumPy. Not for GPU memory.

    MPI_MIN and MPI_MAX may lose a NaN, depending on the rank that has it.
    """

    def combine(lower_ranks: Any, into: Any, _: MPI.Datatype) -> None:
        result = np.frombuffer(into, dtype)
        op.ufunc(np.frombuffer(lower_ranks, dtype), result, out=result)

    # Always in rank order, because the sign of a zero and the bits of a NaN depend on it.
    return MPI.Op.Create(combine, commute=False)
