"""Collectives of several ranks equal NumPy's, over NCCL and through the host."""

from __future__ import annotations

import numpy as np
import pytest
from gpu_ranks import GpuRanks
from libraries import Torch, combined, operations, whole_numbers

import hpctrain

pytestmark = [pytest.mark.gpu, pytest.mark.slow]

LONG = 2**17 + 3  # `send` takes shorter messages through the host


def check_all_reduce(group: hpctrain.Group) -> str:
    library = Torch()
    library.torch.cuda.set_device(group.device)
    for dtype in library.dtypes:
        for op in operations(dtype):
            for length in (0, 1, 1001, LONG):
                parts = [whole_numbers(rank, length, dtype) for rank in range(group.size)]
                array = group.all_reduce(library.array(parts[group.rank], dtype), op)
                message = f"{op} of {length} {dtype}"
                np.testing.assert_array_equal(library.numpy(array), combined(parts, op, dtype), err_msg=message)
    return group.describe_path(library.array(np.ones(1, np.float32), "float32"))


def test_the_path_is_chosen_and_combines_every_dtype(two_or_more_ranks: GpuRanks, path: str, record_property) -> None:
    described = two_or_more_ranks.call(check_all_reduce)
    record_property("path", f"{described}, ranks: {two_or_more_ranks.size}")
    assert described.startswith(f"{path} (")


def check_other_collectives(group: hpctrain.Group) -> None:
    library = Torch()
    library.torch.cuda.set_device(group.device)
    parts = [whole_numbers(rank, (group.size, LONG), "float32") for rank in range(group.size)]

    def late_array():
        return library.array(parts[group.rank], "float32") * library.slow_array(LONG)

    def check(array, expected) -> None:
        np.testing.assert_array_equal(library.numpy(array).ravel(), np.ravel(expected))

    with library.side_stream():
        check(group.broadcast(late_array(), root=group.size - 1), parts[-1])
        check(group.all_gather(late_array()), parts)
        check(group.reduce_scatter(late_array()), sum(parts)[group.rank])
        for source, arrived in enumerate(group.all_to_all([*late_array()])):
            check(arrived, parts[source][group.rank])
        for request in [group.all_reduce_async(late_array()) for _ in range(3)]:
            check(request.wait(), sum(parts))
        if group.rank == 0:
            group.send(late_array(), 1)
        elif group.rank == 1:
            check(group.recv(late_array(), 0), parts[0])


def test_collectives_between_gpus_wait_for_a_busy_stream(two_or_more_ranks: GpuRanks) -> None:
    two_or_more_ranks.call(check_other_collectives)
