"""The calls of ProcessGroupNCCL, as operations of its communicators. backend.cpp calls these methods."""

from __future__ import annotations

import threading
from datetime import timedelta
from typing import Any

import torch
from torch import Tensor
from torch._C._distributed_c10d import Backend, ErrorType, PrefixStore, Store
from torch.distributed import DistBackendError

from cuda_emulator.nccl.communicator import Communicator, Work
from cuda_emulator.nccl.operations import Buffer, Collectives, Operation, recv, send

DEFAULT_TIMEOUT = timedelta(minutes=10)


class Options(Backend.Options):
    __slots__ = ("is_high_priority_stream",)

    def __init__(self, is_high_priority_stream: bool = False) -> None:
        super().__init__("nccl", DEFAULT_TIMEOUT)
        self.is_high_priority_stream = is_high_priority_stream


class ProcessGroup:
    def __init__(self, store: Store, rank: int, size: int, options: Options | timedelta | None) -> None:
        self._communicators: dict[tuple[int, ...], Communicator] = {}  # of all ranks: (); or of a pair
        if not torch.cuda.is_available():
            raise ValueError("ProcessGroupNCCL is only supported with GPUs, no GPUs found!")
        self.options = options if isinstance(options, Options) else Options()
        if isinstance(options, timedelta):
            self.options._timeout = options
        self._store, self._rank, self._size = store, rank, size
        self._nccl = Collectives(rank, size)
        self._device: torch.device | None = None
        self._coalesced: list[Operation] | None = None
        self._in_call = threading.Lock()
        self._is_eager = self._is_closed = False
        self._num_started = 0

    def __del__(self) -> None:
        self.abort()

    def num_started(self) -> int:
        return self._num_started

    def set_timeout(self, seconds: float) -> None:
        self.options._timeout = timedelta(seconds=seconds)

    def get_error(self) -> ErrorType:
        errors = {communicator.links.status for communicator in list(self._communicators.values())} - {"SUCCESS"}
        return getattr(ErrorType, min(errors, default="SUCCESS"))

    def connect_eagerly(self, device: torch.device) -> None:
        self._is_eager = True
        self._communicator({device}, ())

    def abort(self) -> None:
        self._is_closed = True
        for communicator in self._communicators.values():
            communicator.close()

    def shutdown(self) -> None:
        for communicator in self._communicators.values():
            communicator.finish()
        self.abort()

    def start_coalescing(self) -> None:
        self._coalesced = []

    def end_coalescing(self) -> Work | None:
        operations, self._coalesced = self._coalesced, None
        return self._start(operations, []) if operations else None

    def message(self, name: str, tensors: list[Tensor], peer: int) -> Work | None:
        """Outside a group, torch gives each pair of ranks a communicator, unless it has connected eagerly."""
        operation = {"send": send, "recv": recv}[name]
        if self._coalesced is not None or self._is_eager or not 0 <= peer < self._size:
            return self._start([operation(_single(tensors), peer)], tensors)
        pair = tuple(sorted({self._rank, peer}))
        return self._start([operation(_single(tensors), pair.index(peer))], tensors, pair=pair)

    def barrier(self, bound_device: torch.device | None, options: Any) -> Work | None:
        guess = self._rank % torch.cuda.device_count()
        device = options.device_ids[0] if options.device_ids else bound_device or self._device or guess
        work = self._start([self._nccl.all_reduce(Buffer(torch.zeros(1, device=device)), "SUM")], [])
        work.blocks_host = True
        return work if options.asyncOp else work.wait()

    def allreduce(self, tensors: list[Tensor], options: Any) -> Work | None:
        return self._start([self._nccl.all_reduce(_single(tensors), _op(options))], tensors, options)

    def allreduce_coalesced(self, tensors: list[Tensor], options: Any) -> Work | None:
        return self._start([self._nccl.all_reduce(Buffer(one), _op(options)) for one in tensors], tensors, options)

    def reduce(self, tensors: list[Tensor], options: Any) -> Work | None:
        buffer = _single(tensors)
        return self._start([self._nccl.reduce(buffer, buffer, options.rootRank, _op(options))], tensors, options)

    def broadcast(self, tensors: list[Tensor], options: Any) -> Work | None:
        buffer = _single(tensors)
        return self._start([self._nccl.broadcast(buffer, buffer, options.rootRank)], tensors, options)

    def _allgather_base(self, whole: Tensor, part: Tensor, options: Any) -> Work | None:
        return self.allgather_into_tensor_coalesced([whole], [part], options)

    def allgather_into_tensor_coalesced(self, wholes: list[Tensor], parts: list[Tensor], options: Any) -> Work | None:
        return self._start(list(map(self._nccl.all_gather, map(Buffer, wholes), map(Buffer, parts))), wholes, options)

    def allgather(self, outputs: list[list[Tensor]], inputs: list[Tensor], options: Any) -> Work | None:
        own = _single(inputs)
        operations = [self._nccl.broadcast(part, own, root) for root, part in self._of_each_rank(outputs[0], own)]
        return self._start(operations, outputs[0], options)

    def _reduce_scatter_base(self, part: Tensor, whole: Tensor, options: Any) -> Work | None:
        return self.reduce_scatter_tensor_coalesced([part], [whole], options)

    def reduce_scatter_tensor_coalesced(self, parts: list[Tensor], wholes: list[Tensor], options: Any) -> Work | None:
        pairs = zip(map(Buffer, parts), map(Buffer, wholes), strict=True)
        return self._start([self._nccl.reduce_scatter(*pair, _op(options)) for pair in pairs], parts, options)

    def reduce_scatter(self, outputs: list[Tensor], inputs: list[list[Tensor]], options: Any) -> Work | None:
        own, op = _single(outputs), _op(options)
        operations = [self._nccl.reduce(own, part, root, op) for root, part in self._of_each_rank(inputs[0], own)]
        return self._start(operations, outputs, options)

    def gather(self, outputs: list[list[Tensor]], inputs: list[Tensor], options: Any) -> Work | None:
        parts = self._of_each_rank(outputs[0]) if self._rank == options.rootRank else []
        operations = [send(_single(inputs), options.rootRank), *(recv(part, peer) for peer, part in parts)]
        return self._start(operations, outputs[0] if parts else [], options)

    def scatter(self, outputs: list[Tensor], inputs: list[list[Tensor]], options: Any) -> Work | None:
        parts = self._of_each_rank(inputs[0]) if self._rank == options.rootRank else []
        operations = [recv(_single(outputs), options.rootRank), *(send(part, peer) for peer, part in parts)]
        return self._start(operations, outputs, options)

    def alltoall(self, outputs: list[Tensor], inputs: list[Tensor], options: Any) -> Work | None:
        sends = [send(part, peer) for peer, part in self._of_each_rank(inputs)]
        return self._start(sends + [recv(part, peer) for peer, part in self._of_each_rank(outputs)], outputs, options)

    def alltoall_base(
        self, output: Tensor, source: Tensor, output_rows: list[int], source_rows: list[int], options: Any
    ) -> Work | None:
        operations = []
        for operation, tensor, given in ((send, source, source_rows), (recv, output, output_rows)):
            rows = given or [len(tensor) // self._size] * self._size
            if len(rows) != self._size or sum(rows) != len(tensor):
                raise RuntimeError("Split sizes doesn't match total dim 0 size")
            operations += [operation(part, peer) for peer, part in enumerate(Buffer(tensor).split(rows))]
        return self._start(operations, [output], options)

    def _of_each_rank(self, tensors: list[Tensor], own: Buffer | None = None) -> list[tuple[int, Buffer]]:
        parts = [Buffer(tensor) for tensor in tensors]
        if len(parts) != self._size or (own and str(own) != str(parts[self._rank])):
            raise ValueError(f"expected a matching tensor for each of {self._size} ranks: {', '.join(map(str, parts))}")
        return list(enumerate(parts))

    def _start(
        self, operations: list[Operation], outputs: list[Tensor], options: Any = None, pair: tuple[int, ...] = ()
    ) -> Work | None:
        """As in torch, there is no work inside a group, or without `asyncOp`."""
        if self._coalesced is not None:
            self._coalesced += operations
            return None
        devices = {buffer.tensor.device for one in operations for buffer in (one.whole, *one.buffers)}
        if not self._in_call.acquire(blocking=False):
            raise DistBackendError("two threads use one NCCL communicator at the same time")
        try:
            work = self._communicator(devices, pair).start(operations, outputs, self.options._timeout.total_seconds())
        finally:
            self._in_call.release()
        self._num_started += 1
        return work if options is None or options.asyncOp else work.wait()

    def _communicator(self, devices: set[torch.device], pair: tuple[int, ...]) -> Communicator:
        if self._is_closed:
            raise DistBackendError("NCCL communicator was aborted")
        self._device = self._device or next(iter(devices))
        if others := devices - {self._device}:
            raise DistBackendError(f"a rank has one device: this group uses {self._device}, but got {others.pop()}")
        if pair not in self._communicators:
            members = pair or range(self._size)
            store = PrefixStore(f"nccl{pair}", self._store)
            self._communicators[pair] = Communicator(store, members.index(self._rank), len(members), self._device)
        return self._communicators[pair]


def _single(tensors: list[Tensor]) -> Buffer:
    if len(tensors) != 1:
        raise RuntimeError("Expecting one tensor only but got multiple")
    return Buffer(tensors[0])


def _op(options: Any) -> str:
    return options.reduceOp.op.name
