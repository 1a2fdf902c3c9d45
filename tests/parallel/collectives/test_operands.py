"""Arrays that collectives cannot have are refused by all of them, in words, and ranks go on."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from numpy.lib.stride_tricks import as_strided

from hpctrain import Group
from hpctrain.errors import CommunicationError

WRITING: dict[str, Callable[[Group, Any], object]] = {
    "all_reduce": lambda group, array: group.all_reduce(array),
    "all_reduce into": lambda group, array: group.all_reduce(
        array.clone() if torch.is_tensor(array) else array.copy(), out=array
    ),
    "all_reduce_async": lambda group, array: group.all_reduce_async(array),
    "broadcast": lambda group, array: group.broadcast(array),
    "broadcast_async": lambda group, array: group.broadcast_async(array),
    "recv": lambda group, array: group.recv(array, 0),
    "recv_async": lambda group, array: group.recv_async(array, 0),
}
READING: dict[str, Callable[[Group, Any], object]] = {
    "reduce_scatter": lambda group, array: group.reduce_scatter(array),
    "all_gather": lambda group, array: group.all_gather(array),
    "all_to_all": lambda group, array: group.all_to_all([array] * group.size),
    "send": lambda group, array: group.send(array, 0),
    "reduce_scatter_async": lambda group, array: group.reduce_scatter_async(array),
    "all_gather_async": lambda group, array: group.all_gather_async(array),
    "all_to_all_async": lambda group, array: group.all_to_all_async([array] * group.size),
    "send_async": lambda group, array: group.send_async(array, 0),
}
UNKNOWN: dict[str, tuple[Callable[[], Any], str]] = {
    "sparse": (lambda: torch.eye(3).to_sparse(), r"\(3, 3\) that is not dense .*by to_dense\(\)"),
    "sparse rows": (lambda: torch.eye(3).to_sparse_csr(), r"is not dense .*by to_dense\(\)"),
    "quantised": (lambda: torch.quantize_per_tensor(torch.ones(3), 0.1, 0, torch.qint8), r"by dequantize\(\)"),
    "without numbers": (lambda: torch.ones(3, device="meta"), "has no numbers"),
    "float8": (lambda: torch.ones(3).to(torch.float8_e5m2), "is of torch.float8_e5m2, .*: convert it, e.g. to float32"),
    "complex32": (lambda: torch.ones(3, dtype=torch.complex32), "is of torch.complex32"),
    "objects": (lambda: np.array([1, None]), "holds Python objects"),
    "masked": (lambda: np.ma.array([1.0, 2.0], mask=[True, False]), r"is masked, .*filled\(0\)"),
}
OVERLAPPING: dict[str, Callable[[], Any]] = {
    "expanded": lambda: torch.ones(1).expand(4),
    "overlapping strides": lambda: torch.ones(5).as_strided((3, 3), (1, 1)),
    "NumPy's, broadcast": lambda: as_strided(np.ones(1), (4,), (0,)),
    "NumPy's, overlapping strides": lambda: as_strided(np.ones(5), (3, 3), (8, 8)),
}


@pytest.mark.parametrize("call", [*WRITING, *READING])
@pytest.mark.parametrize(("make", "message"), UNKNOWN.values(), ids=UNKNOWN)
def test_numbers_that_ranks_cannot_exchange(group: Group, call: str, make: Callable[[], Any], message: str) -> None:
    group.all_reduce(np.ones(2))  # of a kind that then has a plan
    with pytest.raises(CommunicationError, match=f"{call.split()[0]} of an array of shape .*{message}"):
        {**WRITING, **READING}[call](group, make())


@pytest.mark.parametrize("call", WRITING)
@pytest.mark.parametrize("make", OVERLAPPING.values(), ids=OVERLAPPING)
def test_results_are_not_written_over_each_other(group: Group, call: str, make: Callable[[], Any]) -> None:
    with pytest.raises(CommunicationError, match="several elements share the same memory"):
        WRITING[call](group, make())


@pytest.mark.parametrize("make", OVERLAPPING.values(), ids=OVERLAPPING)
def test_they_may_be_read(group: Group, make: Callable[[], Any]) -> None:
    array = make()
    every = group.all_gather(array)
    assert tuple(every.shape) == (group.size * array.shape[0], *array.shape[1:])
    assert (every == 1).all()
    assert (group.reduce_scatter(array) == group.size).all()
    into = torch.empty(array.shape) if torch.is_tensor(array) else np.empty(array.shape)
    assert (group.all_reduce(array, out=into) == group.size).all()


def test_a_result_that_overlaps_its_array(group: Group) -> None:
    """Is right where each rank has memory of its own, and refused where others would read it."""
    for memory in np.arange(20.0).reshape(5, 4), torch.arange(20.0).view(5, 4):
        expected = memory[1:] * group.size
        assert (group.all_reduce(memory[1:], out=memory[:-1]) == expected).all()
    shared = group.shared_array((5, 4), np.float64)
    for _ in range(2):
        with pytest.raises(CommunicationError, match="out= that overlaps it"):
            group.all_reduce(shared[1:], out=shared[:-1])
    shared[...] = 1
    assert (group.all_reduce(shared[:4], out=shared[:4]) == group.size).all()
    assert (shared[4] == 1).all()


@pytest.mark.parametrize("of", [lambda array: array, torch.from_numpy], ids=["numpy", "torch"])
def test_numbers_that_begin_at_any_byte(group: Group, of: Callable[[np.ndarray], Any]) -> None:
    """As weights do that are mapped from a file; on another rank they begin elsewhere."""

    def make() -> Any:
        array = np.zeros(8 * group.size + 1, np.uint8)[group.rank % 2 :][: 8 * group.size].view(np.float64)
        array[:] = group.rank
        return of(array)

    every, total = [*map(float, range(group.size))], group.size * (group.size - 1) / 2
    for call in (
        group.all_reduce,
        lambda array: group.all_reduce(make(), out=array),
        lambda array: group.all_reduce(array, algorithm="ring"),
        lambda array: group.all_reduce_async(array).wait(),
    ):
        array = make()
        call(array)
        assert array.tolist() == [total] * group.size
    assert group.broadcast(make(), group.size - 1).tolist() == [group.size - 1] * group.size
    assert group.all_gather(make())[:: group.size].tolist() == every
    assert group.reduce_scatter(make()).tolist() == [total]
    assert [its.tolist() for its in group.all_to_all([make()[:1]] * group.size)] == [[its] for its in every]
    sent = group.send_async(make(), (group.rank + 1) % group.size)
    assert group.recv(make(), (group.rank - 1) % group.size).tolist() == [every[group.rank - 1]] * group.size
    sent.wait()


def test_matrices_of_numpy(group: Group) -> None:
    """Such as the sums of SciPy's sparse ones, which have two axes whatever is made of them."""
    for call in (
        group.all_reduce,
        lambda matrix: group.all_reduce(matrix, algorithm="ring"),
        lambda matrix: group.all_reduce_async(matrix).wait(),
    ):
        matrix = np.arange(5.0)[None].view(np.matrix)
        call(matrix)
        np.testing.assert_array_equal(matrix, [np.arange(5.0) * group.size])
