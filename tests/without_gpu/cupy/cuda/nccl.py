"""cupy.cuda.nccl between threads or processes of one machine: what a rank brings is a file that the others read."""

from __future__ import annotations

import tempfile
import threading
import time
from collections import Counter
from functools import reduce
from pathlib import Path
from secrets import token_hex

import numpy as np

from cupy.cuda import CURRENT, FAR, NULLS, QUEUES, memory_at

available = True
NAMES = ("INT8", "UINT8", "INT32", "UINT32", "INT64", "UINT64", "FLOAT16", "FLOAT32", "FLOAT64")
TYPES = {name: number for number, name in enumerate(NAMES)}
OPS = {"SUM": (0, np.add), "PROD": (1, np.multiply), "MAX": (2, np.fmax), "MIN": (3, np.fmin)}
FOLDERS: list[tempfile.TemporaryDirectory[str]] = []  # gone at the end of the process
LONGEST_WAIT = 60.0  # seconds
globals().update({f"NCCL_{name}": number for name, number in TYPES.items()})
globals().update({f"NCCL_{name}": number for name, (number, _) in OPS.items()})


def get_version() -> int:
    return 22907


def get_unique_id() -> bytes:
    FOLDERS.append(tempfile.TemporaryDirectory(prefix="nccl-", ignore_cleanup_errors=True))
    return FOLDERS[-1].name.encode().ljust(128, b"\0")


class NcclError(RuntimeError):
    """What CuPy raises for an error of NCCL."""


GROUP = threading.local()


def groupStart() -> None:
    GROUP.arrivals = []


def groupEnd() -> None:
    for arrive in vars(GROUP).pop("arrivals"):
        arrive()


def _used(pointer, count, datatype, stream, writes):
    """The numbers at an address; their use counts as work of that stream."""
    dtype = np.dtype(NAMES[datatype].lower())
    queue = next(queue for queue in [NULLS[CURRENT.device], *QUEUES] if id(queue) == stream or not stream)
    memory, found = memory_at(pointer, count * dtype.itemsize)
    queue.add([(memory, pointer - FAR, pointer - FAR + found.size, writes)])
    return found.view(dtype)


class NcclCommunicator:
    """Ranks meet in the folder that the identity names. Calls compute at once, and wait for other ranks."""

    wrong = 0  # is added to every reduction
    error = ""  # asynchronous

    def __init__(self, ndev: int, commId: bytes, rank: int) -> None:
        assert len(commId) == 128
        self._folder, self._size, self._rank = Path(commId.rstrip(b"\0").decode()), ndev, rank
        self._counts = Counter()  # of the files from one rank to another, by kind
        self._gather("init", np.zeros(0))

    def allReduce(self, sendbuf, recvbuf, count, datatype, op, stream):
        total = self._combine("allReduce", _used(sendbuf, count, datatype, stream, False), op)
        _used(recvbuf, count, datatype, stream, True)[...] = total

    def reduce(self, sendbuf, recvbuf, count, datatype, op, root, stream):
        total = self._combine(f"reduce to {root}", _used(sendbuf, count, datatype, stream, False), op)
        if self._rank == root:
            _used(recvbuf, count, datatype, stream, True)[...] = total

    def reduceScatter(self, sendbuf, recvbuf, recvcount, datatype, op, stream):
        total = self._combine("reduceScatter", _used(sendbuf, recvcount * self._size, datatype, stream, False), op)
        _used(recvbuf, recvcount, datatype, stream, True)[...] = total.reshape(self._size, -1)[self._rank]

    def allGather(self, sendbuf, recvbuf, count, datatype, stream):
        parts = self._gather("allGather", _used(sendbuf, count, datatype, stream, False))
        _used(recvbuf, count * self._size, datatype, stream, True)[...] = np.concatenate(parts)

    def broadcast(self, sendbuff, recvbuff, count, datatype, root, stream):
        arrays = self._gather(f"broadcast from {root}", _used(sendbuff, count, datatype, stream, False))
        _used(recvbuff, count, datatype, stream, self._rank != root)[...] = arrays[root]

    def send(self, sendbuf, count, datatype, peer, stream):
        assert hasattr(GROUP, "arrivals"), "a message outside a group may wait for its receiver"
        self._write("message", "send", _used(sendbuf, count, datatype, stream, False), peer)

    def recv(self, recvbuf, count, datatype, peer, stream):
        target = _used(recvbuf, count, datatype, stream, True)
        GROUP.arrivals.append(lambda: np.copyto(target, self._read("message", "send", target, peer)))

    def check_async_error(self):
        if self.error:
            raise NcclError(self.error)

    def abort(self):
        """Nothing is under way."""

    def destroy(self) -> None:
        """The folder is left: another rank may still read what lies there."""

    def _combine(self, call, mine, op):
        combine = next(function for number, function in OPS.values() if number == op)
        with np.errstate(all="ignore"):  # padding is not initialised
            return reduce(combine, self._gather(f"{call} {op}", mine)) + mine.dtype.type(self.wrong)

    def _gather(self, call, mine):
        """The arrays of all ranks."""
        for rank in range(self._size):
            if rank != self._rank:
                self._write("collective", call, mine, rank)
        return [
            mine if rank == self._rank else self._read("collective", call, mine, rank) for rank in range(self._size)
        ]

    def _write(self, kind, call, array, dest):
        unfinished = self._folder / token_hex(8)
        unfinished.write_bytes(f"{call} of {array.size} {array.dtype}\n".encode() + array.tobytes())
        unfinished.rename(self._next_file(kind, self._rank, dest))

    def _read(self, kind, call, like, source):
        file, deadline = self._next_file(kind, source, self._rank), time.monotonic() + LONGEST_WAIT
        while not file.exists():
            assert time.monotonic() < deadline, f"rank {self._rank} waits for rank {source} in NCCL's {call}"
            time.sleep(1e-4)
        theirs, _, numbers = file.read_bytes().partition(b"\n")
        file.unlink()
        own = f"{call} of {like.size} {like.dtype}"
        assert theirs.decode() == own, f"rank {source} calls {theirs.decode()}, and rank {self._rank} {own}"
        return np.frombuffer(numbers, like.dtype)

    def _next_file(self, *key):
        self._counts[key] += 1
        return self._folder / "-".join(map(str, (*key, self._counts[key])))
