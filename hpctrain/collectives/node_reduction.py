"""Reduction within a node: each rank owns a slice of the result, and sums it over the ranks of the node.

    rank 0   [ a0 | b0 ]   rank 0 adds up a0 and a1
    rank 1   [ a1 | b1 ]   rank 1 adds up b0 and b1

On a node with several NUMA domains, the ranks of each domain first sum the arrays of their domain; then rank r sums
slice r over the domains. So each number crosses the border between domains once, as part of a sum, and not once per
rank:

    domain 0   [ a0 | b0 | c0 | d0 ]  ──┬──> [ a01 | b01 | c01 | d01 ]  ──┬──>  rank 0: a, rank 1: b,
               [ a1 | b1 | c1 | d1 ]  ──┘                                 │
    domain 1   [ a2 | b2 | c2 | d2 ]  ──┬──> [ a23 | b23 | c23 | d23 ]  ──┘     rank 2: c, rank 3: d
               [ a3 | b3 | c3 | d3 ]  ──┘

Every number is summed by one rank, so all ranks see bitwise identical results. The order is that of the ranks, within a
domain and then over domains, whatever the length of the slices: the result does not depend on how a buffer is cut into
pieces.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise

import numpy as np

from hpctrain.collectives.combine import Step, combine_steps
from hpctrain.comm.operation import Op
from hpctrain.layout.blocks import block, blocks


@dataclass(frozen=True)
class SliceOwner:
    """A rank of a node, and the slices that it sums.

    Attributes:
        rank, size: number of this rank within the node, and the number of ranks there.
        domains: the ranks in each NUMA domain, in order.
        domain: the index of this rank's own.
    """

    rank: int
    size: int
    domains: Sequence[Sequence[int]]
    domain: int

    @classmethod
    def of(cls, rank: int, domains: Sequence[Sequence[int]]) -> SliceOwner:
        """For rank `rank` of a node with these NUMA domains."""
        own = next(index for index, ranks in enumerate(domains) if rank in ranks)
        return cls(rank, sum(map(len, domains)), domains, own)

    @cached_property
    def neighbours(self) -> Sequence[int]:
        """The ranks of the same domain, whose numbers this one sums."""
        return self.domains[self.domain]

    @cached_property
    def domain_rank(self) -> int:
        """The index of this rank among its neighbours."""
        return self.neighbours.index(self.rank)

    def domain_slice(self, length: int) -> slice:
        """The slice that this rank sums over its domain. No other rank reads this slice of its own numbers."""
        return block(length, len(self.neighbours), self.domain_rank)

    def node_slice(self, length: int) -> slice:
        """The slice of the result that it writes."""
        return block(length, self.size, self.rank)


def domain_sum_steps(slice_owner: SliceOwner, arrays: Sequence[np.ndarray], op: Op) -> Iterable[Step]:
    """The steps that add up this rank's block over its domain, in its own of `arrays`; none with one domain.

    `arrays` are those of all ranks of the node, in rank order: 1-D, contiguous, and of one length and dtype. They are
    overwritten: the sum of a domain lies in the arrays of all its ranks. A barrier must come before `sources_to_add`.
    """
    if len(slice_owner.domains) == 1:
        return ()
    near = [arrays[rank][slice_owner.domain_slice(arrays[rank].size)] for rank in slice_owner.neighbours]
    return combine_steps(near, [near[slice_owner.domain_rank]], op.pairwise, slice_owner.size)


def sources_to_add(
    slice_owner: SliceOwner, arrays: Sequence[np.ndarray], cut: slice
) -> Iterator[tuple[slice, list[np.ndarray]]]:
    """For each piece of `cut`, where the sums of the domains lie; or, with one domain, the numbers of all ranks.

    `arrays` are as in `domain_sum_steps`, and the results are views of them.
    """
    if len(slice_owner.domains) == 1:
        yield cut, [array[cut] for array in arrays]
        return
    owners = [dict(zip(ranks, blocks(arrays[0].size, len(ranks)), strict=True)) for ranks in slice_owner.domains]
    bounds = {cut.start, cut.stop, *(block.start for owner in owners for block in owner.values())}
    for start, stop in pairwise(sorted(bound for bound in bounds if cut.start <= bound <= cut.stop)):
        piece = slice(start, stop)
        ranks = [next(r for r, block in owner.items() if block.start <= start < block.stop) for owner in owners]
        yield piece, [arrays[rank][piece] for rank in ranks]
