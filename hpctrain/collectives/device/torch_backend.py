"""torch's process groups as a `Backend`: NCCL, which is RCCL on AMD's GPUs, and Gloo for tensors on the CPU.

They are created directly, so the default group of torch.distributed stays free for the user. Options keep their
default `asyncOp`, with which NCCL works on a stream of its own.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import timedelta
from functools import cache, partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from hpctrain.collectives.device.backend import Message, Work
from hpctrain.collectives.device.torch_store import common_store
from hpctrain.comm.communicator import Communicator
from hpctrain.comm.device_queue import IsDone
from hpctrain.comm.operation import Op
from hpctrain.errors import CommunicationError, EnvironmentProblem
from hpctrain.torch_support import internals

_ERRORS = {
    "TIMEOUT": "an operation has timed out",
    "COMM_ERROR": "an error of the network or of a GPU",
    "REMOTE_ERROR": "an error on another rank",
}


class _ProcessGroup:
    """The calls that NCCL and Gloo have in common."""

    def __init__(self, like: torch.Tensor, world_ranks: Sequence[int], num_nodes: int, timeout_seconds: float) -> None:
        self.device = like.get_device()
        self._world_ranks = list(world_ranks)
        self._num_nodes = num_nodes
        self._timeout = timedelta(seconds=timeout_seconds)
        self.process_group: Any = None

    def meet(self, comm: Communicator) -> None:
        """At a store, whose address travels over `comm`."""
        self._members = common_store(comm, self._num_nodes), comm.rank, comm.size
        self._name = "hpctrain-" + comm.gather_objects(secrets.token_hex(4))[0]

    def plain(self, array: torch.Tensor) -> torch.Tensor:
        """`data` has its own version, so gathered weights do not count as changed."""
        if not array.is_contiguous():
            raise CommunicationError(f"a tensor of shape {tuple(array.shape)} must be contiguous to be sent")
        if array.stride() == (1,):
            return array.data
        return array.data.as_strided((array.numel(),), (1,))

    def all_reduce(self, array: torch.Tensor, op: Op) -> Work:
        """See `Backend`."""
        return self._start(
            self.process_group.allreduce, [_real(array)], _options(dist.AllreduceOptions, op, array.dtype)
        )

    def reduce(self, array: torch.Tensor, root: int, op: Op) -> Work:
        """See `Backend`."""
        options = _options(dist.ReduceOptions, op, array.dtype, root)
        return self._start(self.process_group.reduce, [_real(array)], options)

    def reduce_scatter(self, part: torch.Tensor, whole: torch.Tensor, op: Op) -> Work:
        """See `Backend`."""
        options = _options(dist.ReduceScatterOptions, op, whole.dtype)
        return self._start(self.process_group._reduce_scatter_base, _real(part), _real(whole), options)

    def all_gather(self, whole: torch.Tensor, part: torch.Tensor) -> Work:
        """See `Backend`."""
        return self._start(self.process_group._allgather_base, _bytes(whole), _bytes(part))

    def broadcast(self, array: torch.Tensor, root: int) -> Work:
        """See `Backend`."""
        options = dist.BroadcastOptions()
        options.rootRank = root
        return self._start(self.process_group.broadcast, [_bytes(array)], options)

    def divide(self, array: torch.Tensor, divisor: int) -> None:
        """See `Backend`."""
        array.div_(_as_tensor(divisor))

    def abort(self) -> None:
        """See `Backend`."""
        if self.process_group is not None:
            self.process_group.abort()

    def close(self) -> None:
        """See `Backend`."""
        if self.process_group is not None:
            self.process_group.shutdown()
            self.process_group = None
            del self._members

    def _start(self, call: Callable[..., Work], *arguments: Any) -> Work:
        return call(*arguments)

    def _post(self, sends: Sequence[Message], receives: Sequence[Message]) -> list[Work]:
        arrivals = [self.process_group.recv([_bytes(array)], peer, 0) for array, peer in receives]
        return arrivals + [self.process_group.send([_bytes(array)], peer, 0) for array, peer in sends]

    def _sum(self, number: int, device: str) -> int:
        total = torch.full((1,), number, device=device)
        self.all_reduce(total, Op.SUM).wait()
        return int(total)


def nccl_group_class() -> Any:
    """torch's process group for NCCL, under either of its names. Raises EnvironmentProblem."""
    if internals.has("nccl_group"):
        return internals.nccl_group
    if internals.has("nccl2_group"):
        return internals.nccl2_group
    raise EnvironmentProblem(
        f"{internals.NCCL} is not available: torch {torch.__version__} has no ProcessGroupNCCL or ProcessGroupNCCL2 "
        'that hpctrain can use. Install torch 2.14 or a newer hpctrain, or set device_path="staged"'
    )


class TorchNccl(_ProcessGroup):
    """Implements `Backend` for CUDA tensors."""

    def __init__(self, like: torch.Tensor, world_ranks: Sequence[int], num_nodes: int, timeout_seconds: float) -> None:
        if not dist.is_nccl_available():
            raise EnvironmentProblem(f"torch {torch.__version__} is built without NCCL or RCCL: install its wheel")
        super().__init__(like, world_ranks, num_nodes, timeout_seconds)
        version = ".".join(map(str, torch.cuda.nccl.version()[:3]))  # type: ignore[no-untyped-call]
        self.description = f"nccl ({'RCCL ' if torch.version.hip else ''}{version})"

    def place(self) -> str:
        """Its UUID."""
        return str(torch.cuda.get_device_properties(self.device).uuid)

    def connect(self, number: int) -> int:
        """The first collective creates the communicator, which grouped messages then use too."""
        torch.cuda.set_device(self.device)
        group_class = nccl_group_class()
        options = group_class.Options()
        if hasattr(options, "lazy_init"):  # else ProcessGroupNCCL2 connects at once, on a GPU that it guesses
            options.lazy_init = True
        options._timeout = self._timeout
        options.global_ranks_in_group = self._world_ranks
        options.group_name = self._name
        internals.require(internals.NCCL)
        self.process_group = group_class(*self._members, options)
        # A sum that never ends must not hold up the default stream.
        with torch.cuda.stream(torch.cuda.Stream()):  # type: ignore[no-untyped-call]
            return self._sum(number, "cuda")

    def exchange(self, sends: Sequence[Message], receives: Sequence[Message]) -> Work:
        """As batch_isend_irecv does. A message outside a group would create a communicator for its two ranks."""
        with torch.cuda.device(self.device):
            self.process_group._start_coalescing()
            try:
                self._post(sends, receives)
            finally:
                work: Work = self.process_group._end_coalescing()
        return work

    def mark(self) -> IsDone | None:
        """An event: torch's `Work` would keep its tensors."""
        with torch.cuda.device(self.device):
            if torch.cuda.is_current_stream_capturing():
                return None
            return partial(self._has_reached, torch.cuda.current_stream().record_event())

    def error(self) -> str:
        """torch's watchdog sets it some seconds before it ends the process."""
        group = self.process_group
        return "" if group is None else _ERRORS.get(group.get_error().name, "")

    def _has_reached(self, event: Any) -> bool:
        with torch.cuda.device(self.device):  # else a thread would create a context on GPU 0
            return bool(event.query())


class _InThread(NamedTuple):
    """Implements `Work`."""

    future: Future[object]

    def wait(self) -> object:
        """The host waits."""
        return self.future.result()

    def is_completed(self) -> bool:
        """Whether `wait` returns at once."""
        return self.future.done()


class TorchGloo(_ProcessGroup):
    """Implements `Backend` for tensors on the CPU. A thread takes the place of NCCL's stream, and keeps the order."""

    description = "gloo"

    def place(self) -> str:
        """Ranks may share the CPU."""
        return ""

    def connect(self, number: int) -> int:
        """See `Backend`."""
        self._stream = ThreadPoolExecutor(1, "hpctrain gloo")
        self.process_group = dist.ProcessGroupGloo(*self._members, self._timeout)
        return self._sum(number, "cpu")

    def exchange(self, sends: Sequence[Message], receives: Sequence[Message]) -> Work:
        """See `Backend`."""
        return _InThread(self._stream.submit(lambda: [work.wait() for work in self._post(sends, receives)]))

    def mark(self) -> None:
        """The host has waited."""

    def error(self) -> str:
        """`wait` raises them."""
        return ""

    def close(self) -> None:
        """See `Backend`."""
        if self.process_group is not None:
            self._stream.shutdown()
        super().close()

    def _start(self, call: Callable[..., Work], *arguments: Any) -> Work:
        # Only this mode may write to all tensors.
        return _InThread(self._stream.submit(torch.inference_mode()(lambda: call(*arguments).wait())))


@cache
def _options(kind: Callable[[], Any], op: Op, dtype: torch.dtype, root: int | None = None) -> Any:
    """The options of a reduction; for booleans, which travel as bytes, a sum is a maximum."""
    options = kind()
    options.reduceOp = getattr(dist.ReduceOp, "MAX" if op is Op.SUM and dtype == torch.bool else op.name)
    if root is not None:
        options.rootRank = root
    return options


@cache
def _as_tensor(number: int) -> torch.Tensor:
    """Kernels on any device take it like the number, which torch would wrap and convert in each call."""
    return torch.tensor(number, dtype=torch.float32, device="cpu")


def _real(array: torch.Tensor) -> torch.Tensor:
    """In a dtype that NCCL reduces."""
    if array.is_complex():
        return torch.view_as_real(array).view(-1)
    return _bytes(array) if array.dtype == torch.bool else array


def _bytes(array: torch.Tensor) -> torch.Tensor:
    """NCCL lacks some dtypes, such as int16."""
    return array.view(torch.uint8)
