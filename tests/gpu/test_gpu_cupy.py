"""What hpctrain, and the stand-in of tests/without_gpu, take CuPy for. Runs on both."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

pytestmark = pytest.mark.gpu


def write_into_numpy(array: Any) -> None:
    np.ones(3)[...] = array


def write_numpy(array: Any) -> None:
    array[...] = np.ones(3)


@pytest.mark.parametrize(
    "mix",
    [np.asarray, np.cumsum, write_into_numpy, write_numpy, lambda a: a + np.ones(3), lambda a: np.ones(3) * a],
    ids=["asarray", "a function of NumPy", "to the host", "to the GPU", "added", "multiplied"],
)
def test_arrays_of_numpy_and_cupy_do_not_mix(cupy_library: Any, mix: Callable[[Any], Any]) -> None:
    array = cupy_library.cupy.ones(3)
    try:
        found = mix(array)
    except (TypeError, ValueError):
        return
    assert isinstance(found, cupy_library.cupy.ndarray), "NumPy may hand it on to CuPy, and never becomes its copy"


def test_functions_of_numpy_hand_arrays_on(cupy_library: Any) -> None:
    cupy = cupy_library.cupy
    array = cupy.full(3, 2.0, "float32")
    assert np.multiply(array, 3, out=array) is array
    assert array.get().tolist() == [6, 6, 6]
    for made in (np.zeros((2, 2), array.dtype, like=array), np.empty_like(array, shape=(2, 2))):
        assert isinstance(made, cupy.ndarray)
        assert (made.shape, made.dtype) == ((2, 2), "float32")


def test_a_number_stays_on_the_gpu(cupy_library: Any) -> None:
    cupy = cupy_library.cupy
    for number in (cupy.ones(3).sum(), cupy.ones(3)[1], cupy.linalg.norm(cupy.ones(4))):
        assert isinstance(number, cupy.ndarray)
        assert number.shape == ()
    assert float(cupy.ones(3).sum()) == 3


def test_a_thread_begins_with_the_default_stream(cupy_library: Any) -> None:
    cuda, seen = cupy_library.cupy.cuda, []
    with cuda.Stream(non_blocking=True) as stream:
        assert cuda.get_current_stream().ptr == stream.ptr != 0
        thread = threading.Thread(target=lambda: seen.append(cuda.get_current_stream().ptr))
        thread.start()
        thread.join()
    assert seen == [0]


def test_memory_is_page_locked_once(cupy_library: Any) -> None:
    runtime, buffer = cupy_library.cupy.cuda.runtime, np.zeros(2**16, np.uint8)
    runtime.hostRegister(buffer.ctypes.data, buffer.nbytes, 1)
    with pytest.raises(runtime.CUDARuntimeError, match="cudaErrorHostMemoryAlreadyRegistered"):
        runtime.hostRegister(buffer.ctypes.data, buffer.nbytes, 1)
    runtime.hostUnregister(buffer.ctypes.data)
