"""Clocks of several nodes: the offset between `time.perf_counter` of each rank and that of rank 0."""

from __future__ import annotations

import time
from collections.abc import Sequence

import numpy as np

from hpctrain.comm.communicator import Communicator
from hpctrain.layout.partners import children, parent

# Between two nodes. Further trips make up for the delays of the hosts, which matter little beside those of a slow link.
_MOST_TRIPS, _SECONDS_OF_TRIPS = 20, 0.01


def clock_offsets(comm: Communicator, nodes: Sequence[int]) -> list[float]:
    """The seconds to add to the clock of each rank to get the clock of rank 0. All ranks; the same result on each.

    `nodes[rank]` is the node of a rank; the ranks of a node share one clock. Nodes compare theirs along a binomial
    tree. Of several round trips the shortest one is used (Cristian 1989, "Probabilistic clock synchronization"): the
    other clock is assumed to be read half-way, so each level adds an error of at most half a round trip.
    """
    first_rank_of: dict[int, int] = {}
    for rank, node in enumerate(nodes):
        first_rank_of.setdefault(node, rank)
    first_ranks, to_parent = [*first_rank_of.values()], 0.0
    if comm.rank in first_ranks:
        place = first_ranks.index(comm.rank)
        for child in reversed(children(place, len(first_ranks))):
            _send_clock(comm, first_ranks[child])
        if place:
            to_parent = _offset_to(comm, first_ranks[parent(place)])
    offsets = comm.gather_objects(to_parent)
    for place, rank in enumerate(first_ranks[1:], 1):
        offsets[rank] += offsets[first_ranks[parent(place)]]
    return [offsets[first_rank_of[node]] for node in nodes]


def _offset_to(comm: Communicator, partner: int) -> float:
    """What to add to this clock to get that of `partner`, which calls `_send_clock`."""
    theirs, is_last = np.zeros(1), False
    trips: list[tuple[float, float]] = []
    while not is_last:
        # The first trip includes the wait for the partner.
        is_slow = len(trips) > 1 and min(trips)[0] * len(trips) > _SECONDS_OF_TRIPS
        is_last = is_slow or len(trips) + 1 == _MOST_TRIPS
        sent = time.perf_counter()
        comm.send(np.array([is_last]), partner)
        comm.recv(theirs, partner)
        received = time.perf_counter()
        trips.append((received - sent, float(theirs[0]) - (sent + received) / 2))
    return min(trips)[1]


def _send_clock(comm: Communicator, partner: int) -> None:
    is_last = np.array([False])
    while not is_last[0]:
        comm.recv(is_last, partner)
        comm.send(np.array([time.perf_counter()]), partner)
