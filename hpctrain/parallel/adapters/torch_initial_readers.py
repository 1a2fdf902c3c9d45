"""Which rank reads the initial weights of each bucket, so that several read a pretrained model at the same time."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial

import torch

from hpctrain.collectives.group import Group
from hpctrain.layout.rank_group import RankGroup
from hpctrain.torch_support.tracing.torch_deferred_init import deferred_function, is_deferred, read_ahead


def readers_in_turn(buckets: Sequence[Sequence[torch.Tensor]], group: Group) -> Iterator[int]:
    """Yield for the parameters of each bucket the rank that has their values, for `initial_bucket`. All ranks.

    The ranks of the first node take turns, and each holds one bucket. Other nodes might see other files.
    """
    nodes = group.topology.nodes
    ranks = [rank for rank in range(group.size) if nodes[rank] == nodes[0]]
    readable = [number for number, parameters in enumerate(buckets) if _can_any_rank_read(parameters)]
    readers: dict[int, int] = {}
    for number, parameters in enumerate(buckets):
        if readable and readable[0] == number:
            readers = dict(zip(readable, ranks, strict=False))
            del readable[: len(ranks)]
            local = [p for bucket, rank in readers.items() if rank == group.rank for p in buckets[bucket]]
            RankGroup(group.rank, group.size, group.comm.gather_objects).each(partial(read_ahead, local))
        reader = readers.get(number, 0)
        for parameter in parameters:
            if reader and not is_deferred(parameter):
                group.broadcast(parameter.detach())
        yield reader


def _can_any_rank_read(parameters: Sequence[torch.Tensor]) -> bool:
    """Recorded initialisations stay with rank 0, because their random numbers follow each other."""
    waiting = [*filter(is_deferred, parameters)]
    return bool(waiting) and all(map(deferred_function, waiting))
