"""Sums that ranks start, and come back for."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch

from hpctrain import Group
from hpctrain.collectives.all_reduce.split_phase import SplitPhaseSum
from hpctrain.errors import CommunicationError


@pytest.mark.parametrize("like", [np.zeros(0, np.float32), torch.zeros(0, dtype=torch.float64)], ids=["numpy", "torch"])
def test_each_sum_is_that_of_its_own_arrays(group: Group, like: Any) -> None:
    """Of short arrays, of long ones, which ranks sum by slices, and of none; while the last one may still be read."""
    sums = SplitPhaseSum(group)
    for number, shape in enumerate([(3, 1), (2, 200_001), (0, 4), (5, 1), (700, 501), (2, 200_001)]):
        whole = np.arange(np.prod(shape)).reshape(shape) % 1000 + number
        own = np.asarray(whole * (group.rank + 1), "float32" if isinstance(like, np.ndarray) else "float64")
        array = own.copy() if isinstance(like, np.ndarray) else torch.from_numpy(own.copy())
        finish = sums.start(array.T)  # strided
        np.testing.assert_array_equal(array, own)
        expected = whole.T * (group.size * (group.size + 1) // 2)
        total = finish()
        assert type(total) is type(array)
        np.testing.assert_array_equal(total, expected)


@pytest.mark.mpi(min_size=2)
def test_ranks_that_sum_different_arrays_are_told(group: Group) -> None:
    finish = SplitPhaseSum(group).start(np.ones(3 + (group.rank == 0)))
    with pytest.raises(CommunicationError, match="different collectives"):
        finish()
