"""A rank that waits for another falls asleep in the end, whatever it waits in: it may hold that one's core."""

from __future__ import annotations

import os
import time
from collections.abc import Callable

import numpy as np
import pytest
from support.several_nodes import SeveralNodes

from hpctrain import Group


def receive(group: Group) -> None:
    if group.rank:
        group.comm.recv(np.empty(3), 0)
    else:
        for rank in range(1, group.size):
            group.comm.send(np.ones(3), rank)


WAITS: dict[str, Callable[[Group], object]] = {
    "barrier": Group.barrier,
    "barrier by messages": lambda group: group.comm.barrier(),
    "all_reduce": lambda group: group.all_reduce(np.ones(3)),
    "long all_reduce": lambda group: group.all_reduce(np.ones(2**20)),
    "native all_reduce": lambda group: group.all_reduce(
        np.ones(3), algorithm="native" if group.comm.native else "auto"
    ),
    "all_reduce_async": lambda group: group.all_reduce_async(np.ones(3)).wait(),
    "barrier_async": lambda group: group.barrier_async().wait(),
    "broadcast": lambda group: group.broadcast(np.ones(3)),
    "gather_objects": lambda group: group.comm.gather_objects(1),
    "split": lambda group: group.comm.split(0).close(),
    "recv": receive,
}


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("nodes", ["one node", "several nodes"])
@pytest.mark.parametrize("wait", WAITS.values(), ids=WAITS)
def test_who_waits_falls_asleep(
    group: Group, monkeypatch: pytest.MonkeyPatch, wait: Callable[[Group], object], nodes: str
) -> None:
    """Rank 0 comes when all others sleep: it would never come, if one of them did not."""
    asleep = group.node_comm.shared_memory(1, "a test")
    among = Group(SeveralNodes(group.comm)) if nodes == "several nodes" else group.split(0)
    wait(among)  # what is made at the first use is made together
    group.barrier()
    sleep = time.sleep

    def noted(seconds: float) -> None:
        asleep[group.rank][0] = 1
        sleep(seconds)

    monkeypatch.setattr(time, "sleep", noted)
    while group.rank == 0 and not all(rank[0] for rank in asleep[1:]):
        os.sched_yield()
    wait(among)
    assert group.rank == 0 or asleep[group.rank][0] == 1
    among.close()
