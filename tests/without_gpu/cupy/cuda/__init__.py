"""cupy.cuda in host memory: a stream is a log of events, and nobody may count on work that has not been waited for.

Kernels compute at once, so numbers are right. What a GPU leaves to luck is an error here instead:

- two streams, or a stream and the host, use the same memory, one of them to write, and nothing says which comes first;
- the host's end of an asynchronous copy is not page-locked, or is read or changed before the copy was waited for: until
  then it holds rubbish;
- memory goes back to the pool while another stream than the one that asked for it still uses it.

As in CuPy, the current GPU and the current stream belong to a thread. There are as many GPUs as CUDA_VISIBLE_DEVICES
names, and four where it is not set.
"""

from __future__ import annotations

import ctypes
import os
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any
from weakref import WeakSet

import numpy as np

NUM_GPUS = len(os.environ.get("CUDA_VISIBLE_DEVICES", "0,1,2,3").split(","))
FAR = 1 << 60
"""Is added to addresses: the host that reads one ends with a signal, as it does with an address on a GPU."""

LOCK = threading.RLock()
TOTALS: Counter[str] = Counter()


class Unordered(AssertionError):
    """Nothing says which of two uses of memory comes first."""


@contextmanager
def counted() -> Iterator[Counter[str]]:
    """Copies "to host" and "to GPU", and how often a thread "waited" for a GPU, inside: there once it is left."""
    before, counts = TOTALS.copy(), Counter[str]()
    yield counts
    counts.update(TOTALS - before)


class Queue:
    """The work of one stream. Work that somebody has waited for is done, and so is what it came after."""

    def __init__(self, device: int, name: str, waits_for_null: bool = False) -> None:
        self.device, self.name = device, name
        self.length = self.done = 0
        self.after: dict[Queue, int] = {}  # of other queues, what the next work comes after
        self._waits_for_null = waits_for_null
        self._joined: deque[tuple[int, dict[Queue, int]]] = deque()
        self._effects: deque[tuple[int, Callable[[], None]]] = deque()
        QUEUES.add(self)

    def add(self, uses: Iterable[tuple[Memory, int, int, bool]], effect: Callable[[], None] | None = None) -> None:
        """Queue work that reads or writes bytes `start` to `stop` of memory; `effect` is what the host sees."""
        with LOCK:
            null = NULLS[self.device]
            for other in [null] if self._waits_for_null else [q for q in QUEUES if self is null and q._waits_for_null]:
                if other.device == self.device:
                    self.come_after(other.so_far())
            self.length += 1
            for memory, start, stop, writes in uses:
                memory.use(self, start, stop, writes)
            if effect is not None:
                self._effects.append((self.length, effect))

    def so_far(self) -> dict[Queue, int]:
        """What is done once all that is queued now is."""
        return {**self.after, self: self.length}

    def come_after(self, work: dict[Queue, int]) -> None:
        news = {q: n for q, n in work.items() if q is not self and n > max(q.done, self.after.get(q, 0))}
        if news:
            self.after.update(news)
            self._joined.append((self.length + 1, news))

    def finish(self, number: int) -> None:
        with LOCK:
            if number <= self.done:
                return
            self.done = number
            while self._joined and self._joined[0][0] <= number:
                for queue, its in self._joined.popleft()[1].items():
                    queue.finish(its)
            while self._effects and self._effects[0][0] <= number:
                self._effects.popleft()[1]()


QUEUES: WeakSet[Queue] = WeakSet()
NULLS = [Queue(device, f"the default stream of GPU {device}") for device in range(NUM_GPUS)]


class Memory:
    """Memory of a GPU, and what uses it."""

    def __init__(self, values: np.ndarray, device: int) -> None:
        self.values, self.device = values, device
        self._owner = get_current_stream()._queue
        self._uses: dict[tuple[Queue, int, int, bool], int] = {}
        MEMORIES.add(self)

    def use(self, queue: Queue, start: int, stop: int, writes: bool) -> None:
        for other, first, last, wrote in self._open_uses(queue):
            if first < stop and start < last and (writes or wrote):
                what = f"{queue.name} {'writes' if writes else 'reads'} memory that {other.name}"
                raise Unordered(f"{what} may still {'write' if wrote else 'read'}: nobody has waited for it")
        self._uses[queue, start, stop, writes] = queue.length

    def _open_uses(self, queue: Queue) -> list[tuple[Queue, int, int, bool]]:
        """Uses that may come after what `queue` does next."""
        self._uses = {use: number for use, number in self._uses.items() if number > use[0].done}
        return [use for use, n in self._uses.items() if use[0] is not queue and n > queue.after.get(use[0], 0)]

    def __del__(self) -> None:
        if others := self._open_uses(self._owner):
            raise Unordered(f"memory of {self._owner.name} was given back while {others[0][0].name} may still use it")


MEMORIES: WeakSet[Memory] = WeakSet()


def memory_at(pointer: int, num_bytes: int) -> tuple[Memory, np.ndarray]:
    """What lies at an address on a GPU: for libraries that are handed one."""
    with LOCK:
        alive = [reference() for reference in [*MEMORIES.data]]  # at once, because other threads allocate meanwhile
    for memory in [memory for memory in alive if memory is not None]:
        start, stop = np.lib.array_utils.byte_bounds(memory.values)
        if start <= pointer - FAR and pointer - FAR + num_bytes <= stop:
            return memory, host_bytes(pointer - FAR, num_bytes)
    raise Unordered(f"no memory of a GPU holds {num_bytes} bytes at {pointer:#x}")


def seen_by_mpi(pointer: int, num_bytes: int) -> np.ndarray:
    """The bytes at an address on a GPU, for an MPI that reads and writes them: it waits for no stream."""
    memory, found = memory_at(pointer, num_bytes)
    mpi = Queue(memory.device, "MPI")
    mpi.add([(memory, pointer - FAR, pointer - FAR + num_bytes, True)])
    mpi.finish(mpi.length)
    return found


def host_bytes(pointer: int, num_bytes: int) -> np.ndarray:
    return np.frombuffer((ctypes.c_ubyte * num_bytes).from_address(pointer), np.uint8)


class MemoryPointer:
    """cupy.cuda.MemoryPointer."""

    def __init__(self, memory: Memory, address: int) -> None:
        self.mem, self._address = memory, address
        self.device_id, self.device = memory.device, Device(memory.device)
        self.ptr = FAR + address

    def copy_to_host_async(self, mem: Any, size: int, stream: Stream | None = None) -> None:
        target, source = self._ends(mem, size)
        arriving = source.copy()
        target[...] = 0xCD
        TOTALS["to host"] += 1
        queue = (stream or get_current_stream())._queue
        queue.add([(self.mem, self._address, self._address + size, False)], lambda: np.copyto(target, arriving))

    def copy_from_host_async(self, mem: Any, size: int, stream: Stream | None = None) -> None:
        source, target = self._ends(mem, size)
        leaving = source.copy()

        def check() -> None:
            if (source != leaving).any():
                raise Unordered("host memory was changed while it was being copied to a GPU")

        TOTALS["to GPU"] += 1
        queue = (stream or get_current_stream())._queue
        queue.add([(self.mem, self._address, self._address + size, True)], check)
        target[...] = leaving

    def _ends(self, mem: Any, size: int) -> tuple[np.ndarray, np.ndarray]:
        pointer = mem if isinstance(mem, int) else mem.value
        if not any(start <= pointer and pointer + size <= start + length for start, length in LOCKED.items()):
            raise Unordered("an asynchronous copy needs page-locked memory on the host: see hostRegister")
        return host_bytes(pointer, size), host_bytes(self._address, size)


class Current(threading.local):
    device = 0

    def __init__(self) -> None:
        self.streams: dict[int, Stream] = {}
        self.before: list[Any] = []  # GPUs and streams to go back to


CURRENT = Current()


class Device:
    """cupy.cuda.Device."""

    def __init__(self, device: Any = None) -> None:
        self.id = CURRENT.device if device is None else int(device)

    def __int__(self) -> int:
        return self.id

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Device) and self.id == other.id

    def __hash__(self) -> int:
        return self.id

    def __enter__(self) -> Device:
        CURRENT.before.append(CURRENT.device)
        return self.use()

    def __exit__(self, *args: object) -> None:
        CURRENT.device = CURRENT.before.pop()

    def use(self) -> Device:
        if not 0 <= self.id < NUM_GPUS:
            raise CUDARuntimeError("cudaErrorInvalidDevice: invalid device ordinal")
        CURRENT.device = self.id
        return self

    def synchronize(self) -> None:
        TOTALS["waited"] += 1
        for queue in [queue for queue in QUEUES if queue.device == self.id]:
            queue.finish(queue.length)


class Stream:
    """cupy.cuda.Stream."""

    null: Stream

    def __init__(self, null: bool = False, non_blocking: bool = False) -> None:
        self.device_id = -1 if null else CURRENT.device
        self._own = None if null else Queue(CURRENT.device, f"a stream of GPU {CURRENT.device}", not non_blocking)
        self.ptr = 0 if null else id(self._own)

    @property
    def _queue(self) -> Queue:
        return self._own or NULLS[CURRENT.device]

    def __enter__(self) -> Stream:
        CURRENT.before.append(get_current_stream())
        return self.use()

    def __exit__(self, *args: object) -> None:
        CURRENT.before.pop().use()

    def use(self) -> Stream:
        if self.device_id not in (-1, CURRENT.device):
            raise RuntimeError(f"a stream of GPU {self.device_id}, and GPU {CURRENT.device} is the current one")
        CURRENT.streams[CURRENT.device] = self
        return self

    def synchronize(self) -> None:
        TOTALS["waited"] += 1
        for queue, number in self._queue.so_far().items():  # also the events that it waits for
            queue.finish(number)

    def record(self, event: Event | None = None) -> Event:
        event = event or Event()
        event.work, event.time = self._queue.so_far(), time.perf_counter()
        return event

    def wait_event(self, event: Event) -> None:
        self._queue.come_after(event.work)


Stream.null = Stream(null=True)


class Event:
    """cupy.cuda.Event."""

    def __init__(self, block: bool = False, disable_timing: bool = False, interprocess: bool = False) -> None:
        self.work: dict[Queue, int] = {}

    @property
    def done(self) -> bool:
        """Kernels compute at once. It orders nothing, so that a thread that asks hides no race."""
        return True

    def synchronize(self) -> None:
        TOTALS["waited"] += 1
        for queue, number in self.work.items():
            queue.finish(number)


def get_elapsed_time(start_event: Event, end_event: Event) -> float:
    return 1000 * (end_event.time - start_event.time)


def get_current_stream(device_id: int = -1) -> Stream:
    return CURRENT.streams.get(CURRENT.device if device_id == -1 else device_id, Stream.null)


class CUDARuntimeError(RuntimeError):
    """What CuPy raises for an error of CUDA."""


LOCKED: dict[int, int] = {}
"""Page-locked memory of the host: the length of each piece by its address."""


def _host_register(ptr: int, size: int, flags: int) -> None:
    if any(ptr < start + length and start < ptr + size for start, length in LOCKED.items()):
        raise CUDARuntimeError("cudaErrorHostMemoryAlreadyRegistered: part or all of the memory is already registered")
    LOCKED[ptr] = size


runtime = SimpleNamespace(
    CUDARuntimeError=CUDARuntimeError,
    getDeviceCount=lambda: NUM_GPUS,
    getDevice=lambda: CURRENT.device,
    deviceGetPCIBusId=lambda device: f"0000:{device:02X}:00.0",
    memGetInfo=lambda: (2**34, 2**34),
    hostRegister=_host_register,
    hostUnregister=LOCKED.pop,
)
