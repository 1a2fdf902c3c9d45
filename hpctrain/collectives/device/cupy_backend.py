"""CuPy's NCCL as a `Backend`. Like torch's process group, it works on a stream of its own."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import cupy
from cupy.cuda import nccl

from hpctrain.collectives.device.backend import Message, Work
from hpctrain.collectives.device.path import agreed
from hpctrain.comm.communicator import Communicator
from hpctrain.comm.device_queue import IsDone
from hpctrain.comm.operation import Op
from hpctrain.errors import CommunicationError, EnvironmentProblem

_REDUCED_AS = {"complex64": "float32", "complex128": "float64", "bool": "uint8"}
_BROADCAST_BYTES = 2**30  # some versions of CuPy pass its count as a C int


class _OnStream(NamedTuple):
    """Implements `Work` by an event behind the operation."""

    event: Any
    device: int

    def wait(self) -> None:
        """See `Work`."""
        with cupy.cuda.Device(self.device):
            cupy.cuda.get_current_stream().wait_event(self.event)

    def is_completed(self) -> bool:
        """See `Work`."""
        return bool(self.event.done)


class CupyNccl:
    """Implements `Backend` for CuPy arrays."""

    def __init__(self, like: Any) -> None:
        self.device: int = like.device.id
        self.description = "none (CuPy does not find NCCL, which one rank does not need)"
        if nccl.available:
            version = nccl.get_version()  # 22907 for 2.29.7
            self.description = f"nccl ({version // 10000}.{version // 100 % 100}.{version % 100})"
        self._comm: Any = None

    def place(self) -> str:
        """Its address on the bus. Raises EnvironmentProblem without NCCL."""
        if not nccl.available:
            raise EnvironmentProblem(
                "CuPy does not find NCCL: pip install nvidia-nccl-cu12 or, with CUDA 13, nvidia-nccl-cu13; for AMD's "
                "GPUs install RCCL"
            )
        return str(cupy.cuda.runtime.deviceGetPCIBusId(self.device))

    def meet(self, comm: Communicator) -> None:
        """Rank 0 tells the others NCCL's unique id."""
        identity = agreed(comm, "nccl", lambda: nccl.get_unique_id() if comm.rank == 0 else None)
        self._members = comm.size, comm.gather_objects(identity)[0], comm.rank

    def connect(self, number: int) -> int:
        """See `Backend`."""
        cupy.cuda.Device(self.device).use()
        self._stream = cupy.cuda.Stream(non_blocking=True)
        self._comm = nccl.NcclCommunicator(*self._members)
        with self._stream:
            total = cupy.full(1, number, cupy.int64)
            self.all_reduce(total, Op.SUM)
            return int(total[0])

    def plain(self, array: Any) -> Any:
        """See `Backend`."""
        if not array.flags.c_contiguous:
            raise CommunicationError(f"an array of shape {array.shape} must be contiguous to be sent")
        return array.reshape(-1)

    def all_reduce(self, array: Any, op: Op) -> Work:
        """See `Backend`."""
        return self._start(partial(self._comm.allReduce, array.data.ptr, array.data.ptr, *_reduction(array, op)))

    def reduce(self, array: Any, root: int, op: Op) -> Work:
        """See `Backend`."""
        return self._start(partial(self._comm.reduce, array.data.ptr, array.data.ptr, *_reduction(array, op), root))

    def reduce_scatter(self, part: Any, whole: Any, op: Op) -> Work:
        """See `Backend`."""
        return self._start(partial(self._comm.reduceScatter, whole.data.ptr, part.data.ptr, *_reduction(part, op)))

    def all_gather(self, whole: Any, part: Any) -> Work:
        """See `Backend`."""
        return self._start(partial(self._comm.allGather, part.data.ptr, whole.data.ptr, part.nbytes, nccl.NCCL_UINT8))

    def broadcast(self, array: Any, root: int) -> Work:
        """See `Backend`."""

        def in_pieces(stream: int) -> None:
            end = array.data.ptr + array.nbytes
            for start in range(array.data.ptr, end, _BROADCAST_BYTES):
                self._comm.broadcast(start, start, min(_BROADCAST_BYTES, end - start), nccl.NCCL_UINT8, root, stream)

        return self._start(in_pieces)

    def exchange(self, sends: Sequence[Message], receives: Sequence[Message]) -> Work:
        """See `Backend`."""

        def grouped(stream: int) -> None:
            nccl.groupStart()
            try:
                for array, peer in receives:
                    self._comm.recv(array.data.ptr, array.nbytes, nccl.NCCL_UINT8, peer, stream)
                for array, peer in sends:
                    self._comm.send(array.data.ptr, array.nbytes, nccl.NCCL_UINT8, peer, stream)
            finally:
                nccl.groupEnd()

        return self._start(grouped)

    def divide(self, array: Any, divisor: int) -> None:
        """See `Backend`."""
        with cupy.cuda.Device(self.device):
            array /= divisor

    def mark(self) -> IsDone:
        """An event."""
        with cupy.cuda.Device(self.device):
            return partial(self._has_reached, _event_on(cupy.cuda.get_current_stream()))

    def error(self) -> str:
        """Uses ncclCommGetAsyncError."""
        try:
            if self._comm is not None:
                self._comm.check_async_error()
        except nccl.NcclError as error:
            return str(error)
        return ""

    def abort(self) -> None:
        """Uses ncclCommAbort."""
        if self._comm is not None:
            cupy.cuda.Device(self.device).use()
            self._comm.abort()

    def close(self) -> None:
        """Uses ncclCommDestroy."""
        if self._comm is not None:
            self._stream.synchronize()
            self._comm.destroy()

    def _start(self, call: Callable[[int], None]) -> Work:
        with cupy.cuda.Device(self.device):
            self._stream.wait_event(_event_on(cupy.cuda.get_current_stream()))
            call(self._stream.ptr)
            return _OnStream(_event_on(self._stream), self.device)

    def _has_reached(self, event: Any) -> bool:
        cupy.cuda.Device(self.device).use()  # for good: going back to GPU 0 would create a context there
        return bool(event.done)


def _event_on(stream: Any) -> Any:
    return stream.record(cupy.cuda.Event(disable_timing=True))


def _reduction(array: Any, op: Op) -> tuple[int, int, int]:
    """NCCL's count, dtype and operation. For booleans, which travel as bytes, a sum is a maximum."""
    name = array.dtype.name
    operation = "MAX" if op is Op.SUM and name == "bool" else "PROD" if op is Op.PRODUCT else op.name
    count = array.size * (2 if array.dtype.kind == "c" else 1)
    return count, getattr(nccl, f"NCCL_{_REDUCED_AS.get(name, name).upper()}"), getattr(nccl, f"NCCL_{operation}")
