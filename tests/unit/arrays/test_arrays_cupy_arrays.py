"""The adapter for CuPy, on the stand-in of tests/without_gpu: it fails where an array is used before it is ready."""

from __future__ import annotations

import cupy
import numpy as np
import pytest

from hpctrain.arrays.cupy_arrays import CupyArrays
from hpctrain.arrays.library import bits_of, gpu_arrays_of, host_buffer, library_of
from hpctrain.errors import CommunicationError, EnvironmentProblem

LIBRARY = CupyArrays()
VALUES = {
    "contiguous": np.arange(6, dtype=np.float32).reshape(2, 3),
    "one number": np.array(3.0),
    "empty": np.zeros((0, 3)),
    "half": np.arange(6, dtype=np.float16).reshape(2, 3),
    "integers": np.arange(3),
}


def on_gpu(values: np.ndarray, device: int = 1) -> cupy.ndarray:
    """GPU 0 is the current one all along."""
    with cupy.cuda.Device(device):
        return cupy.asarray(values)


def test_an_array_is_known_by_its_type() -> None:
    array = on_gpu(np.ones(3))
    assert isinstance(library_of(array), CupyArrays)
    assert isinstance(gpu_arrays_of(array), CupyArrays)
    assert LIBRARY.view(array) is LIBRARY.address(array) is None
    with pytest.raises(CommunicationError, match="which the ranks of a node do not share"):
        LIBRARY.wrap(np.ones(3))


@pytest.mark.parametrize("name", VALUES)
def test_a_flat_array_is_the_array(name: str) -> None:
    values = VALUES[name]
    array = on_gpu(values)
    with LIBRARY.on_gpu_of(array):
        flat = LIBRARY.flat(array)
        assert flat.flags.c_contiguous
        assert flat.ndim == 1
        assert flat.dtype == (np.float32 if name == "half" else values.dtype)
        assert (flat.data.ptr == array.data.ptr) == (name != "half")
        flat += 1
        LIBRARY.write_back(flat, array)
    np.testing.assert_array_equal(array.get(), (values + 1).astype(values.dtype))


@pytest.mark.parametrize("name", VALUES)
def test_the_copy_on_the_host_has_the_shape_of_the_array(name: str) -> None:
    values = VALUES[name]
    for array in (on_gpu(values), on_gpu(values).T):
        host = LIBRARY.to_host(array)
        assert (host.shape, host.flags.c_contiguous) == (array.shape, True)


def test_a_strided_array_is_written_where_it_lies() -> None:
    whole = on_gpu(np.zeros((4, 6)))
    array = whole[::2, 1::2]
    with LIBRARY.on_gpu_of(array):
        flat = LIBRARY.flat(array)
        flat += 1
        LIBRARY.write_back(flat, array)
    expected = np.zeros((4, 6))
    expected[::2, 1::2] = 1
    np.testing.assert_array_equal(whole.get(), expected)


def test_where_an_array_lies() -> None:
    array = on_gpu(np.arange(5, dtype=np.int16))
    with LIBRARY.on_gpu_of(array), cupy.cuda.Stream() as stream:
        memory = LIBRARY.memory(array)
    assert (memory.pointer, memory.size, memory.dtype) == (array.data.ptr, 5, np.int16)
    assert (memory.device, memory.stream, memory.nbytes) == (1, stream.ptr, 10)
    assert memory.__cuda_array_interface__ == array.__cuda_array_interface__


@pytest.mark.parametrize("name", VALUES)
def test_through_the_host_and_back(name: str) -> None:
    array = on_gpu(VALUES[name])
    with cupy.cuda.counted() as counts:
        buffer = LIBRARY.to_host(array)
    assert counts["to host"] == 1
    assert buffer.dtype == (np.float32 if name == "half" else VALUES[name].dtype)
    np.testing.assert_array_equal(buffer, VALUES[name])
    with cupy.cuda.counted() as counts:
        LIBRARY.from_host(buffer + buffer.dtype.type(1), array)
    assert counts == {"to GPU": 1}
    np.testing.assert_array_equal(array.get(), VALUES[name] + VALUES[name].dtype.type(1))


def test_a_host_buffer_is_written_back() -> None:
    array = on_gpu(np.arange(3, dtype=np.float16))
    with host_buffer(bits_of(array)) as buffer:
        buffer[0] = buffer[2]
    assert array.get().tolist() == [2, 1, 2]


def test_norm_and_new_arrays() -> None:
    array = on_gpu(np.array([3.0, 4.0]))
    assert LIBRARY.norm(array) == 5.0
    assert LIBRARY.empty(array, 7).device.id == 1


def test_an_array_that_a_stream_still_computes_is_waited_for() -> None:
    with cupy.cuda.Stream(non_blocking=True):
        array = cupy.zeros(4) + 1
        with pytest.raises(cupy.cuda.Unordered, match="MPI writes memory that a stream of GPU 0 may still write"):
            cupy.cuda.seen_by_mpi(array.data.ptr, array.nbytes)
        LIBRARY.ready(array)
        assert cupy.cuda.seen_by_mpi(array.data.ptr, array.nbytes).view(float).tolist() == [1] * 4


def test_copies_have_a_stream_for_each_direction() -> None:
    """While the second piece is on its way here, the first one may already go back."""
    copies, flat = LIBRARY.copies(1), on_gpu(np.arange(8.0))
    buffers = np.zeros((2, 4))
    unpin = copies.pin(buffers)
    LIBRARY.ready(flat)
    arriving = [copies.fetch(flat[start : start + 4], buffer) for start, buffer in zip((0, 4), buffers, strict=True)]
    arriving[0].synchronize()
    assert buffers[0].tolist() == [0, 1, 2, 3]
    buffers[0] *= 10
    leaving = copies.store(buffers[0], flat[:4])
    arriving[1].synchronize()
    assert buffers[1].tolist() == [4, 5, 6, 7]
    with pytest.raises(cupy.cuda.Unordered), LIBRARY.on_gpu_of(flat):
        flat[:4] + 1
    leaving.synchronize()
    assert flat.get().tolist() == [0, 10, 20, 30, 4, 5, 6, 7]
    unpin()


def test_memory_is_page_locked_and_unlocked() -> None:
    copies, buffer = LIBRARY.copies(1), np.zeros(2 * 2**20, np.uint8)
    unpin = copies.pin(buffer)
    words = "CUDA does not page-lock 2.0 MiB of host memory for copies to and from GPU 1: cudaErrorHostMemoryAlreadyReg"
    with pytest.raises(EnvironmentProblem, match=words):
        copies.pin(buffer)
    unpin()
    assert not cupy.cuda.LOCKED
