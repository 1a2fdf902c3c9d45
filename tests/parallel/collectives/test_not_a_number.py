"""Minimum and maximum hand NaN on, wherever it lies and whichever way the numbers go, as NumPy's do."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

import numpy as np
import pytest
from support.several_nodes import SeveralNodes

from hpctrain import Group
from hpctrain.collectives.all_reduce import applicable
from hpctrain.collectives.all_reduce.native import PIECE_BYTES

Reduce = Callable[[np.ndarray, str], np.ndarray]


@pytest.fixture
def on_nodes(group: Group) -> Iterator[Group]:
    """The same ranks on two nodes."""
    several = Group(SeveralNodes(group.comm.split(0, group.rank)))
    yield several
    several.close()


def in_shared_memory(group: Group, array: np.ndarray, op: str) -> np.ndarray:
    shared = group.shared_array(array.shape, array.dtype)
    shared[...] = array
    group.all_reduce(shared, op)
    return shared.copy()


def own_block(group: Group, array: np.ndarray, op: str) -> np.ndarray:
    return group.all_gather(group.reduce_scatter(array, op))


def roads(group: Group) -> Mapping[str, Reduce]:
    """Every way that a group has of combining numbers."""
    by_name: dict[str, Reduce] = {
        name: lambda array, op, name=name: group.all_reduce(array, op, algorithm=name)
        for name in ("auto", *applicable(group.nodes))
    }
    return {
        **by_name,
        "async": lambda array, op: group.all_reduce_async(array, op).wait(),
        "shared": lambda array, op: in_shared_memory(group, array, op),
        "reduce_scatter": lambda array, op: own_block(group, array, op),
    }


@pytest.mark.parametrize("op", ["min", "max"])
@pytest.mark.parametrize("dtype", ["float16", "float32", "float64", "longdouble"])
def test_nan_stays_whichever_rank_has_it(group: Group, on_nodes: Group, op: str, dtype: str) -> None:
    """Number r of the array is NaN on rank r, and after the first `group.size` numbers there is none."""
    for length in (group.size + 1, 5000):
        array = np.full(length, group.rank + 1, dtype)
        array[group.rank] = np.nan
        expected = np.full(length, 1 if op == "min" else group.size, dtype)
        expected[: group.size] = np.nan
        for ranks in (group, on_nodes):
            for name, reduce in roads(ranks).items():
                np.testing.assert_array_equal(reduce(array.copy(), op), expected, err_msg=name)


def test_nan_stays_in_long_arrays(group: Group) -> None:
    array = np.zeros(PIECE_BYTES // 4 + 9, np.float32)
    array[-1] = np.nan if group.rank == 0 else 1
    for reduce in roads(group).values():
        assert np.isnan(reduce(array.copy(), "max")[-1])


def test_zeros_of_either_sign_and_several_nan_leave_the_same_bits_on_every_rank(group: Group) -> None:
    odd_rank = group.rank % 2 == 1
    array = np.full(9, -0.0 if odd_rank else 0.0, np.float32)
    array[::2] = -np.nan if odd_rank else np.nan
    for op in ("min", "max"):
        for name, reduce in roads(group).items():
            found = reduce(array.copy(), op)
            assert len(set(group.comm.gather_objects(found.tobytes()))) == 1, f"{op}, {name}"


@pytest.mark.parametrize("op", ["min", "max"])
def test_tensors_of_half_precision_keep_nan(group: Group, op: str) -> None:
    import torch

    for dtype in (torch.bfloat16, torch.float16, torch.float32):
        tensor = torch.full((3,), float("nan") if group.rank == group.size - 1 else 1.0, dtype=dtype)
        assert bool(group.all_reduce(tensor.clone(), op).isnan().all())
        assert bool(group.all_reduce_async(tensor.clone(), op).wait().isnan().all())
