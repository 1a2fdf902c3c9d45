r"""The summation tree: a fixed order of the additions in a sum, whichever ranks hold the summands.

    leaves    0   1   2   3   4   5   6
               \ /     \ /     \ /    │
               0-1     2-3     4-5    6        neighbours are joined in pairs, and the pairs again,
                 \     /         \   /         one without a neighbour goes up as it is
                   0-3           4-6
                      \         /
                          0-6

A rank that holds some consecutive leaves computes all subtrees that it can complete. Joining the subtrees of all ranks
in order gives the same sum as one rank that holds everything: the same additions, so the same bits.

The shape is that of the Merkle trees of RFC 6962, section 2.1. Each leaf goes through log2(n) additions, rounded up, so
the error of a sum grows as log n: Higham, "The accuracy of floating point summation", SIAM J. Sci. Comput. 14 (1993).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, NamedTuple, TypeVar

T = TypeVar("T")


class Subtree(NamedTuple):
    """A node of the tree, given by its leaves: from `start` to before `stop`."""

    start: int
    stop: int


def joined(left: Subtree, right: Subtree, num_leaves: int) -> Subtree | None:
    """The node whose children are these two, in a tree of `num_leaves`; None if there is none."""
    size = left.stop - left.start
    whole = Subtree(left.start, min(left.start + 2 * size, num_leaves))
    is_left_child = size.bit_count() == 1 and left.start % (2 * size) == 0
    return whole if is_left_child and right == (left.stop, whole.stop) else None


class TreeSum(Generic[T]):
    """Sums of subtrees, which are added from left to right without gaps; two are joined as soon as both are present.

    If the first leaf is leaf 0, at most log2(n) + 1 sums are kept, rounded up, else less than twice as many.

    Attributes:
        parts: the sums that could not be joined yet, from left to right, each with its subtree.
    """

    def __init__(self, num_leaves: int, add: Callable[[T, T], T]) -> None:
        """For a tree of `num_leaves`; `add` returns the sum of its left and its right argument."""
        self.parts: list[tuple[Subtree, T]] = []
        self._num_leaves = num_leaves
        self._add = add

    def push(self, subtree: Subtree, value: T) -> None:
        """Add the sum of the next subtree."""
        while self.parts and (whole := joined(self.parts[-1][0], subtree, self._num_leaves)):
            subtree, value = whole, self._add(self.parts.pop()[1], value)
        self.parts.append((subtree, value))


def subtrees(leaves: slice, num_leaves: int) -> list[Subtree]:
    """The subtrees that remain when everything in this range of leaves is joined; none for an empty range."""
    found, start = [], leaves.start
    while start < leaves.stop:
        size = start & -start or 1 << num_leaves.bit_length()  # of the largest node that begins here
        while min(start + size, num_leaves) > leaves.stop:
            size //= 2
        found.append(Subtree(start, min(start + size, num_leaves)))
        start += size
    return found
