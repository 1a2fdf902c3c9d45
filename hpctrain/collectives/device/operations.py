"""The collectives of `Group` on a `DeviceTransport`, with the results that arrays in host memory get.

NCCL only knows contiguous arrays and equal parts, sums 16 bits in 16 bits, and loses NaN in a minimum or maximum. Each
function makes up for that with copies on the device.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import accumulate
from math import nan, prod
from typing import Any, Generic, TypeVar

import numpy as np

from hpctrain.arrays.library import device_arrays_of, dtype_name, library_of, namespace_of, package_of
from hpctrain.collectives.device.transport import DeviceTransport, DeviceWork
from hpctrain.comm.operation import Op
from hpctrain.layout.blocks import block

T = TypeVar("T")


@dataclass
class Queued(Generic[T]):
    """Implements `ArrayCall` for an operation that is queued on the device of `like`."""

    work: DeviceWork
    like: Any
    finish: Callable[[], T]

    def run(self) -> T:
        """The current stream waits."""
        self.work.wait()
        return self.result(None)

    def start(self, worker: object) -> DeviceWork:
        """No thread is needed."""
        return self.work

    def result(self, value: Any) -> T:
        """Queues the copies that follow."""
        with device_arrays_of(self.like).on_gpu_of(self.like):
            return self.finish()


def summed_dtype(array: Any) -> np.dtype[Any]:
    """NumPy's name of the dtype in which `array` is reduced."""
    name = dtype_name(array.dtype)
    return np.dtype("float32" if name.endswith("float16") else name)


def can_reduce(array: Any, op: Op) -> bool:
    """Whether NCCL has this dtype and operation."""
    dtype = summed_dtype(array)
    if dtype.kind == "u" and package_of(array) == "torch":
        return dtype.itemsize == 1
    return op.pairwise is Op.SUM if dtype.kind == "c" else dtype.itemsize != 2


def all_reduce(transport: DeviceTransport, array: Any, op: Op) -> Queued[Any]:
    """In place."""
    arrays = device_arrays_of(array)
    with arrays.on_gpu_of(array):
        work, total = _all_reduce(transport, arrays.flat(array), op)
    return Queued(work, array, lambda: _written(total(), array))


def reduce_scatter(transport: DeviceTransport, array: Any, op: Op) -> Queued[Any]:
    """A new 1-D array with this rank's block. Blocks that differ in length are taken from an all-reduce."""
    with device_arrays_of(array).on_gpu_of(array):
        whole = namespace_of(array).concatenate([_flat(array, widen=True)])  # a copy
        own = block(len(whole), transport.size, transport.rank)
        if len(whole) % transport.size or op.may_meet_nan(summed_dtype(array)):
            work, total = _all_reduce(transport, whole, op)
        else:
            work, total = transport.reduce_scatter(whole[own], whole, op), lambda: whole
    return Queued(work, array, lambda: _written(total()[own], library_of(array).empty(array, own.stop - own.start)))


def all_gather(transport: DeviceTransport, array: Any, lengths: Sequence[int]) -> Queued[Any]:
    """A new array with those of all ranks, whose first axes have these lengths."""
    arrays, rest = device_arrays_of(array), tuple(array.shape[1:])
    sizes, most = [length * prod(rest) for length in lengths], max(lengths) * prod(rest)
    with arrays.on_gpu_of(array):
        padded = library_of(array).empty(array, transport.size * most).reshape(transport.size, most)
        padded[transport.rank, : sizes[transport.rank]] = arrays.flat(array, widen=False)

    def joined() -> Any:
        if min(sizes) == most:
            return padded.reshape(sum(lengths), *rest)
        parts = [padded[rank, :size] for rank, size in enumerate(sizes)]
        return namespace_of(array).concatenate(parts).reshape(sum(lengths), *rest)

    return Queued(transport.all_gather(padded, padded[transport.rank]), array, joined)


def all_to_all(transport: DeviceTransport, outgoing: Sequence[Any], lengths: Sequence[int]) -> Queued[list[Any]]:
    """New 1-D arrays of these lengths, from each rank."""
    like, ranks = outgoing[0], range(transport.size)
    arrays = device_arrays_of(like)
    with arrays.on_gpu_of(like):
        parts = [arrays.flat(array, widen=False) for array in outgoing]
        copy, ends = namespace_of(like).concatenate(parts), [0, *accumulate(map(len, parts))]
        incoming = [library_of(like).empty(like, int(length)) for length in lengths]
    sends = [(copy[ends[rank] : ends[rank + 1]], rank) for rank in ranks]
    return Queued(transport.exchange(sends, list(zip(incoming, ranks, strict=True))), like, lambda: incoming)


def broadcast(transport: DeviceTransport, array: Any, root: int) -> Queued[Any]:
    """In place."""
    flat = _flat(array)
    return Queued(transport.broadcast(flat, root), array, lambda: _written(flat, array))


def send(transport: DeviceTransport, array: Any, dest: int) -> Queued[None]:
    """The array must not change before the wait."""
    return Queued(transport.exchange(sends=[(_flat(array), dest)]), array, lambda: None)


def recv(transport: DeviceTransport, array: Any, source: int) -> Queued[Any]:
    """In place."""
    flat = _flat(array)
    return Queued(transport.exchange(receives=[(flat, source)]), array, lambda: _written(flat, array))


def _all_reduce(transport: DeviceTransport, flat: Any, op: Op) -> tuple[DeviceWork, Callable[[], Any]]:
    """The work, and a function for the result after it."""
    if not op.may_meet_nan(summed_dtype(flat)):
        return transport.all_reduce(flat, op), lambda: flat
    xp, length = namespace_of(flat), len(flat)
    marks = xp.where(flat != flat, 1.0 if op is Op.MAX else -1.0, xp.zeros_like(flat))
    both = xp.concatenate([flat, marks])
    return transport.all_reduce(both, op), lambda: xp.where(both[length:] != 0, nan, both[:length])


def _flat(array: Any, *, widen: bool = False) -> Any:
    arrays = device_arrays_of(array)
    with arrays.on_gpu_of(array):
        return arrays.flat(array, widen=widen)


def _written(flat: Any, array: Any) -> Any:
    device_arrays_of(array).write_back(flat, array)
    return array
