"""Objects arrive in rank order, whichever ranks have the same one."""

from __future__ import annotations

from itertools import product

from hpctrain import Group


def test_equal_and_different_values_with_each_root(group: Group) -> None:
    for pattern in product((None, "a", "b"), repeat=min(group.size, 3)):
        values = [pattern[min(rank, 2)] for rank in range(group.size)]
        for root in (None, 0, group.size - 1):
            assert group.comm.gather_objects(values[group.rank], root) == (values if root in (None, group.rank) else [])
