"""The bindings that `torch.cuda` lacks in a CPU build. Its Python code, with the lazy initialisation, stays torch's."""

from __future__ import annotations

import os
import socket
import uuid
from types import SimpleNamespace
from typing import Any

import torch

from cuda_emulator import library

_CUDA = 1  # c10::DeviceType
_SUCCESS = 0
_properties: list[SimpleNamespace] = []


class Stream(torch.Stream):
    """torch.cuda.Stream."""

    def __new__(cls, device: Any = None, priority: int = 0, **ids: int) -> Stream:
        if ids:
            return super().__new__(cls, **ids)
        return super().__new__(cls, torch.device("cuda", torch.cuda._get_device_index(device, optional=True)))

    @property
    def cuda_stream(self) -> int:
        return self.stream_id

    def record_event(self, event: torch.Event | None = None) -> torch.Event:
        event = event or Event()
        event.record(self)
        return event


class _EventType(type):
    def __instancecheck__(cls, instance: object) -> bool:
        return isinstance(instance, torch.Event)


class Event(torch.Event, metaclass=_EventType):
    """torch.cuda.Event. It creates a plain torch.Event, whose methods refuse subclasses."""

    def __new__(cls, enable_timing: bool = False, blocking: bool = False, interprocess: bool = False) -> Event:
        return torch.Event("cuda", enable_timing=enable_timing, blocking=blocking, interprocess=interprocess)


def install() -> None:
    bindings = torch._C
    vars(bindings).update(
        _cuda_init=_initialize,
        _cuda_getDeviceCount=library.device_count,
        _cuda_getDevice=library.get_device,
        _cuda_setDevice=_set_device,
        _cuda_hasPrimaryContext=lambda device: bool(library.shared.contexts >> device & 1),
        _cuda_synchronize=lambda: bindings._accelerator_synchronizeDevice(torch.accelerator.current_device_index()),
        _cuda_getCurrentStream=lambda device: (bindings._accelerator_getStream(device).stream_id, device, _CUDA),
        _cuda_getCurrentRawStream=lambda device: bindings._accelerator_getStream(device).stream_id,
        _cuda_getDefaultStream=lambda device: (0, device, _CUDA),
        _cuda_setStream=_set_stream,
        _cuda_isCurrentStreamCapturing=lambda: False,
        _cuda_emptyCache=lambda: None,
        _cuda_memoryStats=bindings._accelerator_getDeviceStats,
        _cuda_resetPeakMemoryStats=bindings._accelerator_resetPeakStats,
        _cuda_resetAccumulatedMemoryStats=bindings._accelerator_resetAccumulatedStats,
        _cuda_canDeviceAccessPeer=lambda device, peer: device != peer,
        _cuda_getArchFlags=lambda: "sm_80",
        _nccl_version=lambda: 2 << 32 | 27 << 16 | 5,
        _nccl_version_suffix=lambda: b"",
    )
    vars(torch.cuda).update(
        Stream=Stream,
        Event=Event,
        _device_count_nvml=library.device_count,
        _get_device_properties=_properties.__getitem__,
        _exchange_device=_exchange_device,
        _maybe_exchange_device=lambda device: _exchange_device(device, library.set_device),
        _cudart=SimpleNamespace(
            cudaError=SimpleNamespace(success=_SUCCESS),
            cudaHostRegister=lambda address, size, flags: library.pin(address, size) or _SUCCESS,
            cudaHostUnregister=lambda address: library.unpin(address) or _SUCCESS,
            cudaMemGetInfo=bindings._accelerator_getMemoryInfo,
        ),
    )
    vars(torch.cuda.streams).update(Stream=Stream, Event=Event)
    torch.cuda.graphs._cuda_isCurrentStreamCapturing = bindings._cuda_isCurrentStreamCapturing
    torch.backends.cudnn.is_acceptable = lambda tensor: False  # without the warning that cuDNN is missing
    torch.backends.mha.set_fastpath_enabled(False)  # it uses nested tensors
    torch.UntypedStorage.__new__ = _new_storage
    torch.UntypedStorage.resize_ = _resize_storage


def _initialize() -> None:
    """From here on, changes of CUDA_VISIBLE_DEVICES have no effect."""
    count = library.shared.num_devices = library.device_count()
    if not count:
        raise RuntimeError("No CUDA GPUs are available")
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    _properties[:] = map(_properties_of, visible.split(",") if visible else map(str, range(count)))
    torch.cuda._tls.is_initializing = True  # a generator asks for the initialisation
    torch.cuda.default_generators = tuple(torch.Generator(f"cuda:{device}") for device in range(count))
    for generator in torch.cuda.default_generators:
        generator.seed()
        library.set_default_generator(generator._cdata)
    os.register_at_fork(after_in_child=lambda: setattr(torch.cuda, "_is_in_bad_fork", lambda: True))


def _properties_of(gpu: str) -> SimpleNamespace:
    """Of an entry of CUDA_VISIBLE_DEVICES."""
    return SimpleNamespace(
        name="Emulated GPU",
        gcnArchName="Emulated GPU",
        uuid=uuid.uuid5(uuid.NAMESPACE_DNS, f"{gpu.strip()}.{socket.gethostname()}"),
        total_memory=library.shared.total_memory,
        major=8,
        minor=0,
        multi_processor_count=108,
        max_threads_per_multi_processor=2048,
        memory_clock_rate=1_215_000,
        memory_bus_width=5120,
        warp_size=32,
        is_integrated=0,
        pci_domain_id=0,
        pci_bus_id=int(gpu) + 1 if gpu.isdigit() else 0,
        pci_device_id=0,
    )


def _set_device(device: int) -> None:
    """Since CUDA 12 this creates a context."""
    torch.cuda.init()
    if device >= library.device_count():
        raise RuntimeError("CUDA error: invalid device ordinal")
    library.set_device(device)
    library.create_context(device)


def _exchange_device(device: int, set_device: Any = _set_device) -> int:
    if device < 0:
        return -1
    previous = library.get_device()
    if device != previous:
        set_device(device)
    return previous


def _set_stream(**ids: int) -> None:
    _exchange_device(ids["device_index"])
    torch._C._accelerator_setStream(Stream(**ids))


def _new_storage(cls: type, *arguments: Any, **options: Any) -> torch.UntypedStorage:
    if torch.device(options.get("device") or "cpu").type != "cuda":
        return torch._C.StorageBase.__new__(cls, *arguments, **options)
    with torch._C._DisableTorchDispatch(), torch._C.DisableTorchFunction():
        return torch.empty(arguments or 0, dtype=torch.uint8, **options).untyped_storage()


def _resize_storage(storage: torch.UntypedStorage, size: int) -> torch.UntypedStorage:
    if storage.device.type != "cuda":
        return torch._C.StorageBase.resize_(storage, size)
    library.resize(storage._cdata, size)
    return storage
