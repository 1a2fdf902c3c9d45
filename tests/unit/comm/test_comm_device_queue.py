"""The stall watch queries events in the mode that another thread's capture of a CUDA graph permits."""

import ctypes

import pytest

from hpctrain.comm import device_queue
from hpctrain.comm.device_queue import DeviceQueue


@pytest.mark.parametrize(
    ("library", "function"),
    [("libcuda.so.1", "cuThreadExchangeStreamCaptureMode"), ("libamdhip64.so.7", "hipThreadExchangeStreamCaptureMode")],
)
def test_events_are_queried_in_the_relaxed_mode(monkeypatch, library, function):
    modes = [0]

    @ctypes.CFUNCTYPE(ctypes.c_int, ctypes.POINTER(ctypes.c_int))
    def exchange(mode):
        modes.append(mode[0])
        mode[0] = modes[-2]
        return 0

    def load(name, _):
        if name != library:
            raise OSError(name)
        return {function: exchange}

    def query():
        if modes[-1] == 0:
            raise RuntimeError("CUDA error: operation not permitted when stream is capturing")
        return False

    monkeypatch.setattr(ctypes, "CDLL", load)
    monkeypatch.setattr(device_queue, "_find_function", device_queue._find_function.__wrapped__)
    queue = DeviceQueue(str, bool)
    queue.add(b"record", query)
    assert queue.look() == (b"record", "")
    assert modes == [0, 2, 0]
