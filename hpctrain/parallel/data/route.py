"""`Route`: where a strategy computes and how it sends, on the device by a transport, or in host memory over MPI.

Strategies work on *buffers*: 1-D, contiguous, float32 at least. With a transport they are arrays of the model's library
on its device, otherwise NumPy arrays. Checkpoints get NumPy arrays without padding, which fit either route.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np

from hpctrain.arrays.library import device_arrays_of, host_buffer, library_of, on_host
from hpctrain.arrays.packing import Packing
from hpctrain.arrays.portable import copy_of, empty
from hpctrain.collectives import by_size
from hpctrain.collectives.device.transport import DeviceTransport, Message
from hpctrain.comm.communicator import Communicator, Request, run
from hpctrain.parallel.state import StateArrays, load_arrays
from hpctrain.parallel.trainable import Places


class Route:
    """Messages follow the rules of `DeviceTransport`, which are stricter than those of MPI."""

    def __init__(self, comm: Communicator, transport: DeviceTransport | None = None) -> None:
        self.comm = comm
        self.transport = transport

    def read(self, array: Any, places: Places = ()) -> Any:
        """A 1-D array as a buffer, which may share its memory; with `places`, without the padding between these."""
        return Packing(places).pack(device_arrays_of(array).flat(array) if self.transport else on_host(array))

    def copy(self, array: Any, places: Places = ()) -> Any:
        """The same as `read`, in memory of its own."""
        if self.transport:
            return copy_of(self.read(array, places))
        return Packing(places).pack(library_of(array).to_host(array))

    @contextmanager
    def buffer(self, array: Any, places: Places = ()) -> Iterator[Any]:
        """The same as `read`, and changes are in `array` at the end of the context."""
        packing = Packing(places)
        with _device_buffer(array) if self.transport else host_buffer(array) as padded:
            packed = packing.pack(padded)
            yield packed
            packing.unpack(packed, padded)

    def exchange(self, sends: Sequence[Message] = (), receives: Sequence[Message] = ()) -> list[Request]:
        """Start to send and receive buffers or payloads."""
        if self.transport:
            return [self.transport.exchange(sends, receives)]
        arrivals = [self.comm.irecv(array, peer) for array, peer in receives]
        return arrivals + [self.comm.isend(array, peer) for array, peer in sends]

    def all_gather(self, parts: Sequence[Any]) -> None:
        """Fill `parts[q]` with rank q's own part, for every other rank q; lengths may differ. All ranks."""
        transport = self.transport
        if transport is None:
            run(by_size.all_gather_parts_steps(self.comm, parts))
        elif not all(map(len, parts)):  # padding would be most of the bytes
            for rank, part in enumerate(parts):
                transport.broadcast(part, rank).wait()
        else:
            own = parts[transport.rank]
            padded = empty(own, (transport.size, max(map(len, parts))))
            padded[transport.rank, : len(own)] = own
            transport.all_gather(padded, padded[transport.rank]).wait()
            for rank, part in enumerate(parts):
                part[...] = padded[rank, : len(part)]


@contextmanager
def _device_buffer(array: Any) -> Iterator[Any]:
    arrays = device_arrays_of(array)
    with arrays.on_gpu_of(array):
        flat = arrays.flat(array)
        yield flat
        arrays.write_back(flat, array)


def stored(array: Any, places: Places = ()) -> np.ndarray:
    """An array of any library as a checkpoint holds it; a copy only if it is on a GPU, or has padding."""
    packed: np.ndarray = Packing(places).pack(on_host(array))
    return packed


def restore(values: np.ndarray, array: Any, places: Places = ()) -> None:
    """Write into `array` what `stored` gave."""
    with host_buffer(array) as padded:
        Packing(places).unpack(values, padded)


def load_onto(arrays: Mapping[str, Any], found: StateArrays, what: str, settings: str) -> None:
    """`load_arrays` for arrays of any library."""
    load_arrays({name: stored(array) for name, array in arrays.items()}, found, what, settings)
    for name, array in arrays.items():
        restore(found[name], array)
