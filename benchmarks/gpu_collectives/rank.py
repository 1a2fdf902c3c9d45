"""One rank of `gpu_collectives`, which starts it through mpirun: measures all paths at all sizes."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

import hpctrain
from benchmarks.harness.known_sum import fill, is_sum
from benchmarks.harness.measure import in_turns, seconds_of_call
from benchmarks.harness.samples import Sample, append_samples
from benchmarks.harness.sizes import float32_sizes, size_of
from hpctrain.arrays.library import gpu_arrays_of, library_of
from hpctrain.collectives.device.path import DevicePath
from hpctrain.collectives.device.staged import StagedPath
from hpctrain.errors import EnvironmentProblem
from hpctrain.launch.cuda_probe import prove_cuda_aware
from hpctrain.run.device import use_cupy_gpu

PIECES = {"staged 512 KiB": 2**19, "staged 2 MiB": 2**21, "staged 8 MiB": 2**23}

Call = Callable[[], object]


def main() -> None:
    """Measure, and append the samples to the file on rank 0."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sizes", type=float32_sizes, required=True)
    parser.add_argument("--repeats", type=int, required=True)
    parser.add_argument("--out", type=Path, required=True)
    asked = parser.parse_args()
    group = hpctrain.init()
    paths = {
        name: hpctrain.Group(group.comm.split(0, group.rank), prove=prove_cuda_aware, device_path=name)
        for name in ("cuda_aware", "nccl")
    }
    staged = {name: StagedPath(lambda size: _slot(group, size), piece) for name, piece in PIECES.items()}
    opened = {name: on_path for name, on_path in paths.items() if _is_open(on_path)}
    for size in asked.sizes:
        samples = measure(group, Contenders(group, size, staged, opened), size, asked.repeats)
        if group.rank == 0:
            append_samples(asked.out, samples)
    for path in (*paths.values(), *staged.values()):
        path.close()


def measure(group: hpctrain.Group, contenders: Contenders, size: int, repeats: int) -> list[Sample]:
    """Samples of one size. All ranks."""
    from mpi4py import MPI

    for name, call in contenders.sums.items():
        contenders.check(name, call)
    calls = contenders.sums | contenders.yard_sticks
    contenders.array[...] = 0  # zeros stay zeros, however often they are summed in place
    contenders.host[...] = 0
    case = {"ranks": group.size, "size": size_of(size)}
    return [
        Sample(
            case, name, repeat, seconds_of_call(MPI.COMM_WORLD, lambda call=calls[name]: contenders.until_done(call))
        )
        for repeat, name in in_turns(calls, repeats)
    ]


class Contenders:
    """An array on the GPU, and the ways to sum it over ranks.

    Attributes:
        array: on the GPU; host: on the host, of the same length.
        sums: name -> call that leaves the sum in `array`.
        yard_sticks: name -> call that leaves anything.
    """

    def __init__(
        self,
        group: hpctrain.Group,
        size: int,
        staged: dict[str, StagedPath],
        opened: dict[str, hpctrain.Group],
    ) -> None:
        self._group = group
        self.array, self._synchronize = empty(group, size // 4)
        self.host = np.zeros(size // 4, np.float32)
        self.sums: dict[str, Call] = {"copied": self._copied}
        for name, path in staged.items():
            self.sums[name] = lambda path=path: self._staged(path, self._on_the_host)
        for name, on_path in opened.items():
            self.sums[name] = lambda on_path=on_path: on_path.all_reduce(self.array)
        self.yard_sticks: dict[str, Call] = {
            "bus alone": lambda: self._staged(staged["staged 2 MiB"], lambda buffer, op: None),
            "host alone": lambda: group.all_reduce(self.host),
        }

    def _on_the_host(self, buffer: np.ndarray, op: hpctrain.Op) -> None:
        self._group.all_reduce(buffer, op)

    def _copied(self) -> None:
        library = library_of(self.array)
        buffer = library.to_host(self.array)
        self._group.all_reduce(buffer)
        library.from_host(buffer, self.array)

    def _staged(self, path: DevicePath, on_the_host: Callable[[np.ndarray, hpctrain.Op], None]) -> None:
        arrays = gpu_arrays_of(self.array)
        assert arrays is not None
        path.all_reduce(arrays, self.array, hpctrain.Op.SUM, on_the_host)

    def until_done(self, call: Call) -> None:
        """Call, and wait for the GPU."""
        call()
        self._synchronize()

    def check(self, name: str, call: Call) -> None:
        """End the job unless `call` sums. All ranks."""
        library = library_of(self.array)
        fill(self.host, self._group.rank)
        library.from_host(self.host, self.array)
        self.until_done(call)
        if not is_sum(library.to_host(self.array), self._group.size):
            print(f"{name}: rank {self._group.rank} has a wrong sum of {self.host.nbytes} bytes", file=sys.stderr)
            self._group.comm.abort(1)


def empty(group: hpctrain.Group, length: int) -> tuple[Any, Callable[[], None]]:
    """Room for float32 on the GPU, and what waits for it: torch's, where torch finds one, else CuPy's."""
    try:
        import torch

        if torch.cuda.is_available():
            return torch.empty(length, device=group.device), torch.cuda.synchronize
    except ImportError:
        pass
    import cupy

    use_cupy_gpu(group)
    return cupy.empty(length, cupy.float32), cupy.cuda.Device().synchronize


def _slot(group: hpctrain.Group, size: int) -> np.ndarray:
    return group.shared_array(size, np.uint8)


def _is_open(group: hpctrain.Group) -> bool:
    """Whether its path can be taken; rank 0 says why not. All ranks."""
    try:
        group.describe_path(empty(group, 1)[0])
    except EnvironmentProblem as problem:
        if group.rank == 0:
            print(problem, flush=True)
        return False
    return True


if __name__ == "__main__":
    main()
