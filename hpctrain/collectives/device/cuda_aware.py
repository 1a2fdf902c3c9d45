"""A ring all-reduce over CUDA-aware MPI: messages go from GPU memory to GPU memory, and the GPUs add.

MPI's own all-reduce is not used, because Open MPI copies the whole array to the host for it. This path is only used
after a test: an MPI without GPU support would crash. So the test runs in a child process, `launch/cuda_probe.py`.

Steps: 2 (p-1), half of them with a wait for the GPU. Bytes sent per rank: 2 (p-1)/p n for n bytes on p ranks.
"""

from __future__ import annotations

from typing import Any

from hpctrain.arrays.gpu import GpuArrays
from hpctrain.arrays.library import library_of, namespace_of
from hpctrain.collectives.agreement import require_same_call
from hpctrain.collectives.device.path import HostAllReduce, Prove, agreed
from hpctrain.comm.communicator import Communicator, run, wait_for
from hpctrain.comm.operation import Op
from hpctrain.errors import EnvironmentProblem
from hpctrain.layout.blocks import blocks

_MESSAGE_BYTES = 64 * 2**20  # limits the GPU memory for what arrives


class CudaAware:
    """Implements `DevicePath`."""

    def __init__(self, comm: Communicator, device: int, prove: Prove) -> None:
        """All ranks. Raises EnvironmentProblem on all of them if the test fails on one rank."""
        if comm.native is None:
            raise EnvironmentProblem(f'the path "cuda_aware" needs MPI, but messages are sent by {comm.library}')
        agreed(comm, "cuda_aware", lambda: prove(device))
        self.device = device
        self.description = f"cuda_aware ({comm.library})"
        self._comm = comm

    def all_reduce(self, arrays: GpuArrays, flat: Any, op: Op, host_all_reduce: HostAllReduce) -> None:
        """See `DevicePath`."""
        size = self._comm.size
        run(require_same_call(self._comm, f"all_reduce({op.value}) of {len(flat)} {arrays.memory(flat).dtype}"))
        length = size * _MESSAGE_BYTES // flat.itemsize
        for start in range(0, len(flat), length):
            self._ring(arrays, flat[start : start + length], op)
        op.finish(flat, size)

    def _ring(self, arrays: GpuArrays, flat: Any, op: Op) -> None:
        rank, size = self._comm.rank, self._comm.size
        parts = [flat[cut] for cut in blocks(len(flat), size)]
        arrived = library_of(flat).empty(flat, max(map(len, parts)))
        combine = getattr(namespace_of(flat), op.ufunc.__name__)
        arrays.ready(flat)  # MPI knows no streams
        for step in range(size - 1):
            total = parts[(rank - step - 1) % size]
            self._pass_on(arrays.memory(parts[(rank - step) % size]), arrays.memory(arrived[: len(total)]))
            combine(total, arrived[: len(total)], out=total)
            arrays.ready(flat)
        for step in range(size - 1):
            self._pass_on(arrays.memory(parts[(rank - step + 1) % size]), arrays.memory(parts[(rank - step) % size]))

    def _pass_on(self, sent: Any, received: Any) -> None:
        comm = self._comm
        arrival = [comm.irecv(received, (comm.rank - 1) % comm.size)] if received.size else []
        wait_for(arrival + ([comm.isend(sent, (comm.rank + 1) % comm.size)] if sent.size else []))

    def close(self) -> None:
        """Does nothing."""
