"""Every collective on arrays in GPU memory, on the stand-in for CuPy: it fails where an array is used too early."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import cupy
import numpy as np
import pytest

from hpctrain import Group

pytestmark = pytest.mark.filterwarnings("error::pytest.PytestUnraisableExceptionWarning")


def elsewhere(group: Group, array: Any) -> Any:
    """For an array on GPU 1, the result lies on GPU 0."""
    return group.all_reduce(array, out=np.empty_like(array))


def to_the_host(group: Group, array: Any) -> Any:
    return group.all_reduce(array, out=np.empty(array.shape, array.dtype))


def send_and_recv(group: Group, array: Any) -> Any:
    """Odd ranks hear from the one before."""
    if group.rank % 2:
        return group.recv(array, group.rank - 1)
    if group.rank + 1 < group.size:
        group.send(array, group.rank + 1)
    return array


COLLECTIVES: dict[str, Callable[[Group, Any], Any]] = {
    "all_reduce": lambda group, array: group.all_reduce(array),
    "all_reduce elsewhere": elsewhere,
    "all_reduce to the host": to_the_host,
    "all_reduce_async": lambda group, array: group.all_reduce_async(array).wait(),
    "reduce_scatter": lambda group, array: group.reduce_scatter(array),
    "all_gather": lambda group, array: group.all_gather(array),
    "all_to_all": lambda group, array: group.all_to_all([array[:1]] * group.size)[-1],
    "broadcast": lambda group, array: group.broadcast(array, root=group.size - 1),
    "send and recv": send_and_recv,
}


@contextmanager
def side_stream() -> Iterator[None]:
    """What the user computes on, and the default stream knows nothing of."""
    with cupy.cuda.Stream(non_blocking=True):
        yield


@pytest.mark.parametrize("dtype", ["float32", "float16"])
@pytest.mark.parametrize("name", COLLECTIVES)
def test_collectives_do_what_they_do_on_the_host(group: Group, name: str, dtype: str) -> None:
    values = np.arange(15, dtype=dtype).reshape(3, 5) + group.rank
    expected = COLLECTIVES[name](group, values.copy()) * 2
    for gpu, stream in ((0, nullcontext()), (1, nullcontext()), (0, side_stream())):
        part = group.split(0)  # a path may be for one GPU, as that of NCCL in a world of one
        with stream:
            with cupy.cuda.Device(gpu):
                array = cupy.asarray(values - 1) + 1
            result = COLLECTIVES[name](part, array)  # GPU 0 is the current one
            with result.device if isinstance(result, cupy.ndarray) else nullcontext():
                found = cupy.asnumpy(result * 2)
        np.testing.assert_array_equal(found, expected)
        part.close()
