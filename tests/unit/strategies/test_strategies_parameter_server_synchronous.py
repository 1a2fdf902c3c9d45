"""Several servers receive gradients and send weights at the same time."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from support.message_trace import TracingCommunicator
from support.threads_world import run

from hpctrain.comm.communicator import Communicator, Request
from hpctrain.comm.traffic_counter import TrafficCounter
from hpctrain.job.settings import Parallel
from hpctrain.parallel.data.route import Route
from hpctrain.strategies.parameter_server.shards import Servers, gather_parts
from hpctrain.strategies.parameter_server.synchronous import GradientsToServers

SIZE, LENGTH = 4, 40_000


def group_of(comm: Any) -> Any:
    """As much of a group as servers need."""

    def all_reduce(notes: np.ndarray, _: object) -> None:
        notes[...] = sum(comm.gather_objects(notes.copy()))

    return SimpleNamespace(
        comm=comm, rank=comm.rank, size=comm.size, num_nodes=1, traffic=TrafficCounter(), all_reduce=all_reduce
    )


@pytest.mark.parametrize("keys", ["range", "hash"])
@pytest.mark.parametrize("num_servers", [1, 2, SIZE])
def test_a_server_receives_from_as_many_workers_at_a_time_as_there_are_servers(num_servers: int, keys: Any) -> None:
    """One at a time, all servers would wait for the link of the same worker."""
    settings = Parallel(strategy="parameter_server", num_servers=num_servers, keys=keys)
    servers = Servers.of(settings, SIZE)

    def work(comm: Any) -> int:
        receive, started, at_waits = comm.irecv, [], []

        def irecv(buffer: np.ndarray, source: int, tag: int = 0) -> Request:
            request = receive(buffer, source, tag)
            started.append(source)
            return SimpleNamespace(wait=lambda: (at_waits.append(len(started)), request.wait()), test=request.test)

        comm.irecv = irecv
        gradients = GradientsToServers(group_of(comm), Route(comm), servers, settings, 0)
        buffer = gradients.allocate(np.empty(0), LENGTH)
        buffer[...] = np.arange(LENGTH) * (comm.rank + 1)
        gradients.finish(np.zeros(9))
        for piece in servers.part_of(comm.rank, 0, LENGTH):
            np.testing.assert_array_equal(buffer[piece], np.arange(LENGTH)[piece] * 2.5)
        return at_waits[0] if at_waits else 0

    assert run(SIZE, work)[0] == min(num_servers, SIZE - 1)


@pytest.mark.parametrize("keys", ["range", "hash"])
@pytest.mark.parametrize("num_servers", [1, 3, SIZE])
def test_parts_of_all_servers_are_gathered_in_the_steps_of_one_broadcast(num_servers: int, keys: str) -> None:
    servers = Servers(tuple(range(num_servers)), tuple(range(SIZE)), keys)

    def work(comm: Communicator) -> int:
        tracing, buffer = TracingCommunicator(comm), np.zeros(LENGTH)
        for piece in servers.part_of(comm.rank, 0, LENGTH):
            buffer[piece] = np.arange(LENGTH)[piece]
        gather_parts(group_of(tracing), Route(tracing), servers, 0, buffer)
        np.testing.assert_array_equal(buffer, np.arange(LENGTH))
        return tracing.trace.steps

    assert max(run(SIZE, work)) == SIZE - 1
