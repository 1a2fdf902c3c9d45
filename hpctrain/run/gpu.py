"""`Gpu`: what runs and forecasts ask of the GPU of a rank, in torch or CuPy. Only `release` waits for it."""

from __future__ import annotations

from importlib import import_module
from typing import Any, Protocol

from hpctrain.collectives.group import Group
from hpctrain.run.device import use_cupy_gpu, use_torch_device


class Gpu(Protocol):
    """The one that was current when this object was created."""

    def identity(self) -> str:
        """The same for ranks of a node that share it, whichever GPUs each of them sees."""

    def zeros(self, length: int) -> Any:
        """A new array of float32."""

    def free_bytes(self) -> int:
        """Memory that no process has taken."""

    def peak_bytes(self) -> int:
        """The most memory that the library's allocator has held, without that of CUDA and NCCL themselves."""

    def release(self) -> None:
        """After timings, return the allocator's unused memory, which NCCL could not take, and forget its peak."""

    def stream(self) -> Any:
        """The current one."""

    def record(self, stream: Any) -> Any:
        """An event after the work that is queued there."""

    def has_reached(self, event: Any) -> bool:
        """Whether that work is done."""

    def seconds(self, first: Any, second: Any) -> float:
        """Between two events that it has reached."""


def use_gpu(engine: str, device: str, group: Group) -> Gpu | None:
    """Make this rank's GPU the current one, by `model.engine` and `run.device`; None on the CPU."""
    if engine == "cupy":
        use_cupy_gpu(group)
        return CupyGpu()
    return TorchGpu() if engine == "torch" and use_torch_device(device, group) != "cpu" else None


class TorchGpu:
    """Implements `Gpu`, for the current one or that with this `number`."""

    def __init__(self, number: int | None = None) -> None:
        self._torch = import_module("torch")
        self._cuda = self._torch.cuda
        self._number = self._cuda.current_device() if number is None else number

    def identity(self) -> str:
        return str(self._cuda.get_device_properties(self._number).uuid)

    def zeros(self, length: int) -> Any:
        return self._torch.zeros(length, dtype=self._torch.float32, device=f"cuda:{self._number}")

    def free_bytes(self) -> int:
        return int(self._cuda.mem_get_info(self._number)[0])

    def peak_bytes(self) -> int:
        return int(self._cuda.max_memory_reserved(self._number))

    def release(self) -> None:
        self._cuda.empty_cache()
        self._cuda.reset_peak_memory_stats(self._number)

    def stream(self) -> Any:
        return self._cuda.current_stream(self._number)

    def record(self, stream: Any) -> Any:
        return stream.record_event(self._cuda.Event(enable_timing=True))

    def has_reached(self, event: Any) -> bool:
        return bool(event.query())

    def seconds(self, first: Any, second: Any) -> float:
        return float(first.elapsed_time(second)) / 1000


class CupyGpu:
    """Implements `Gpu`, for the current one or that with this `number`. The caller's current GPU stays as it is."""

    def __init__(self, number: int | None = None) -> None:
        self._cupy = import_module("cupy")
        self._cuda = self._cupy.cuda
        self.number: int = self._cuda.runtime.getDevice() if number is None else number

    def identity(self) -> str:
        return str(self._cuda.runtime.deviceGetPCIBusId(self.number))

    def zeros(self, length: int) -> Any:
        with self._cuda.Device(self.number):
            return self._cupy.zeros(length, "float32")

    def free_bytes(self) -> int:
        with self._cuda.Device(self.number):
            return int(self._cuda.runtime.memGetInfo()[0])

    def peak_bytes(self) -> int:
        with self._cuda.Device(self.number):
            return int(self._cupy.get_default_memory_pool().total_bytes())  # it keeps all, until memory runs out

    def release(self) -> None:
        with self._cuda.Device(self.number):
            self._cupy.get_default_memory_pool().free_all_blocks()

    def stream(self) -> Any:
        return self._cuda.get_current_stream(self.number)

    def record(self, stream: Any) -> Any:
        with self._cuda.Device(self.number):
            return stream.record(self._cuda.Event())

    def has_reached(self, event: Any) -> bool:
        return bool(event.done)

    def seconds(self, first: Any, second: Any) -> float:
        return float(self._cuda.get_elapsed_time(first, second)) / 1000
