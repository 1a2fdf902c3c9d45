"""Objects are merged in rank order, and few of them on any one rank."""

import pytest

from hpctrain.comm.object_tree import reduce_objects, shift_objects


@pytest.mark.parametrize(
    ("size", "fan_in", "expected"),
    [(1, 1, 0), (4, 4, (((0, 1), 2), 3)), (5, 2, (((0, 1), (2, 3)), 4)), (8, 3, ((((0, 1), 2), ((3, 4), 5)), (6, 7)))],
)
def test_the_shape_of_the_tree(on_ranks, size, fan_in, expected):
    assert on_ranks(size, lambda comm: reduce_objects(comm, comm.rank, lambda *pair: pair, fan_in)) == [expected] * size


@pytest.mark.parametrize(("size", "distance"), [(1, 1), (2, 1), (5, 2), (4, 4)])
def test_a_shift_gives_the_value_of_the_rank_behind(on_ranks, size, distance):
    found = on_ranks(size, lambda comm: shift_objects(comm, "x" * comm.rank, distance))
    assert found == ["x" * ((rank - distance) % size) for rank in range(size)]
