"""Who is right where ranks differ: the majority, and the lowest rank on a tie; only ranks that hold the same count."""

from __future__ import annotations

import pytest

from hpctrain.parallel.checks.verify import Checksums, Difference, find_differences


@pytest.mark.parametrize(
    ("sums", "wrong", "source"),
    [
        ([1, 1, 2], (2,), 0),
        ([2, 1, 1], (0,), 1),
        ([1, 2], (1,), 0),
        ([1, 2, 2, 1], (1, 2), 0),
        ([1, 2, 3], (1, 2), 0),
        ([3, 2, 2, 1, 2], (0, 3), 1),
    ],
)
def test_most_are_right(sums: list[int], wrong: tuple[int, ...], source: int) -> None:
    checksums = {rank: Checksums(0, {"same": 7, "weight": its}) for rank, its in enumerate(sums)}
    assert list(find_differences(checksums)) == [Difference("weight", wrong, source, True)]


def test_only_ranks_that_hold_the_same_part_are_compared() -> None:
    checksums = {
        0: Checksums(0, {"a": 1}),
        1: Checksums(1, {"a": 2}),
        2: Checksums(0, {"a": 1}),
        3: Checksums(1, {"a": 3}),
        4: Checksums(1, {"a": 3}),
    }
    assert list(find_differences(checksums)) == [Difference("a", (1,), 3, True)]


def test_the_first_in_the_order_of_the_model_comes_first() -> None:
    checksums = {0: Checksums(0, {"z": 1, "a": 1}), 1: Checksums(0, {"z": 2, "a": 2})}
    assert [difference.name for difference in find_differences(checksums)] == ["z", "a"]


def test_what_a_rank_lacks_is_a_difference() -> None:
    checksums = {0: Checksums(0, {"a": 1}), 1: Checksums(0, {"a": 1, "b": 1}), 2: Checksums(0, {"a": 1, "b": 1})}
    assert list(find_differences(checksums)) == [Difference("b", (0,), 1, False)]
    assert checksums[0].summary != checksums[1].summary == checksums[2].summary
