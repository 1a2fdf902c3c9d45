"""A communicator of NCCL. A thread runs its operations in order; its stream only serves the check for races."""

from __future__ import annotations

import os
import sys
import threading
from itertools import permutations
from queue import SimpleQueue
from typing import ClassVar, NamedTuple

import torch
from torch.distributed import DistBackendError, Store

from cuda_emulator import counters, library
from cuda_emulator.nccl.links import Links, Message
from cuda_emulator.nccl.operations import Operation
from cuda_emulator.nccl.order import next_launch

_HOST_SECONDS = float(os.environ.get("CUDA_EMULATOR_TIMEOUT", "100"))  # then a blocked host raises


class Started(NamedTuple):
    """An entry of `logged()`."""

    name: str  # all_reduce, reduce, broadcast, all_gather, reduce_scatter, send or recv
    nbytes: int  # of its largest buffer
    dtype: torch.dtype
    peer: int | None
    stream: int  # tells communicators apart
    kernels: int  # counts()["kernels"] at its start


class Work:
    """Operations that were started as one group."""

    def __init__(self, operations: list[Operation], outputs: list[torch.Tensor], links: Links) -> None:
        self.operations = operations
        self.call = f"{', '.join(map(str, operations))} at {counters.caller()}"
        self.launch = next_launch(self.call)
        self.blocks_host = False
        self.done = threading.Event()
        self.error = ""
        self._outputs, self._links = outputs, links
        self._stashed = [buffer for one in operations for buffer in one.buffers]

    def enter_stream(self, stream: torch.Stream) -> None:
        stream.wait_event(torch.cuda.current_stream(stream.device).record_event())
        with torch.cuda.device(stream.device), torch.cuda.stream(stream):
            for operation in self.operations:
                for writes, buffers in ((False, operation.sources), (True, operation.targets)):
                    for buffer in set(buffers.values()):
                        buffer.access(writes, f"NCCL's {self.call}")
        self._device, self._end = stream.device, stream.record_event()

    def is_completed(self) -> bool:
        return self.done.is_set()

    def result(self) -> list[torch.Tensor]:
        return self._outputs

    def wait(self, has_timeout: bool = False) -> None:
        """Kernels run at once, so the host must have the result here. A real host would go on: it is not counted."""
        if not self.done.wait(_HOST_SECONDS):
            raise self._links.fail(f"{self.call} has not ended in {_HOST_SECONDS:g} s", "TIMEOUT")
        if self.error:
            raise DistBackendError(self.error)
        stashed, self._stashed = self._stashed, []
        if any(buffer.tensor.untyped_storage() is not buffer.storage for buffer in stashed):
            raise RuntimeError(f"a tensor of {self.call} lost its storage before wait(), which may have freed it")
        torch.cuda.current_stream(self._device).wait_event(self._end)
        if self.blocks_host or has_timeout:
            self._end.synchronize()

    def stream_of_future(self) -> torch.Stream:
        """It comes after this work, but not after later ones."""
        with torch.cuda.device(self._device), torch.cuda.stream(stream := torch.cuda.Stream()):
            self.wait()
        return stream


class Communicator:
    open: ClassVar[list[Communicator]] = []
    logs: ClassVar[list[list[Started]]] = []
    connects: ClassVar[bool] = True
    launches_block: ClassVar[bool] = os.environ.get("CUDA_EMULATOR_BLOCKING") == "1"

    def __init__(self, store: Store, rank: int, size: int, device: torch.device) -> None:
        if not self.connects:
            raise DistBackendError("NCCL error: unhandled system error (run with NCCL_DEBUG=INFO for details)")
        self.links = Links(store, rank, size)
        self._rank, self._size = rank, size
        self._refuse_shared_gpu(
            f"{os.environ.get('NCCL_HOSTID')} {torch.cuda.get_device_properties(device).uuid}".encode()
        )
        self._stream = torch.cuda.Stream(device)
        self._connected: set[Message] = set()
        self._queue: SimpleQueue[tuple[Work, float] | None] = SimpleQueue()
        self._last_done: threading.Event | None = None
        threading.Thread(target=self._run, name="emulated nccl", daemon=True).start()
        self.open.append(self)

    def start(self, operations: list[Operation], outputs: list[torch.Tensor], seconds: float) -> Work:
        if self.links.error:
            raise DistBackendError(self.links.error)
        self._check(operations)
        work = Work(operations, outputs, self.links)
        self._wait_for_hosts(work, min(seconds, _HOST_SECONDS))
        work.enter_stream(self._stream)
        now = self._stream.stream_id, library.shared.kernels
        for log in self.logs:
            log += [Started(one.name, one.whole.nbytes, one.whole.tensor.dtype, one.peer, *now) for one in operations]
        self._last_done = work.done
        self._queue.put((work, seconds))
        return work

    def _wait_for_hosts(self, work: Work, seconds: float) -> None:
        """NCCL connects two ranks at their first message in each direction, and both hosts wait for that.

        It also connects each algorithm of a collective at its first use, so any launch may wait for all hosts.
        """
        messages = [Message(one.peer, one.name, "") for one in work.operations if one.peer is not None]
        if not self.launches_block:
            messages = list(set(messages) - self._connected)
        elif len(messages) < len(work.operations):
            messages += [Message(peer, "collective", "") for peer in range(self._size)]
        if messages:
            self.links.exchange("host", messages, f"{work.call}, whose host waits to connect", seconds)
            self._connected.update(messages)

    def finish(self) -> None:
        """Wait for all that was started."""
        if self._last_done and not self._last_done.wait(_HOST_SECONDS):
            print(self.links.fail(f"operations have not ended in {_HOST_SECONDS:g} s", "TIMEOUT"), file=sys.stderr)

    def close(self) -> None:
        if self in self.open:
            self.open.remove(self)
            self.links.close()
            self._queue.put(None)

    def _refuse_shared_gpu(self, gpu: bytes) -> None:
        messages = [Message(peer, "collective", "", gpu) for peer in range(self._size)]
        gpus = self.links.exchange("host", messages, "the creation of a communicator", _HOST_SECONDS)
        for rank, gpu in enumerate(gpus):
            if (first := gpus.index(gpu)) != rank:
                self.links.close()
                raise DistBackendError(f"NCCL error: Duplicate GPU detected: ranks {first} and {rank} use the same")

    def _check(self, operations: list[Operation]) -> None:
        for one in operations:
            if not all(rank is None or 0 <= rank < self._size for rank in (one.peer, one.root)):
                raise ValueError(f"invalid rank in {one}, of {self._size} ranks")
        for one, other in permutations(operations, 2):
            used = other.buffers
            is_in_place = one.peer == other.peer == self._rank or None not in (one.root, other.root)
            if not is_in_place and any(target.overlaps(buffer) for target in one.targets.values() for buffer in used):
                raise ValueError(f"{one} writes memory of {other}, which runs at the same time in its group")

    def _run(self) -> None:
        while entry := self._queue.get():
            done = entry[0].done
            self._execute(*entry)
            del entry  # tensors that outlive `wait` would change the memory statistics
            done.set()

    def _execute(self, work: Work, seconds: float) -> None:
        operations, work.operations = work.operations, []
        try:
            posted = [operation.messages(self._size) for operation in operations]
            together = [message for messages in posted for message in messages]
            received = iter(self.links.exchange("stream", together, work.call, seconds, work.launch))
            for operation, messages in zip(operations, posted, strict=True):
                operation.finish({message.peer: next(received) for message in messages})
        except Exception as error:
            work.error = str(self.links.fail(repr(error)))
