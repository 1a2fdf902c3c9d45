"""The steps and bytes of `gather_objects` and `clock_offsets` on more ranks than other tests start."""

import pickle
import threading
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue
from types import SimpleNamespace

import numpy as np
import pytest

from hpctrain.comm import clocks
from hpctrain.comm.object_gather import ObjectGather
from hpctrain.comm.solo import CompletedRequest


class Network:
    """Ranks are threads, whose clocks only advance by the latency of the messages that they wait for."""

    def __init__(self, size, latency=1.0):
        self.size, self.latency, self.longest = size, latency, 0
        self.times = [0.0] * size
        self._queues = [[SimpleQueue() for _ in range(size)] for _ in range(size)]

    def comm(self, rank):
        def send(message, dest):
            self.longest = max(self.longest, len(message))
            self._queues[rank][dest].put((bytes(message), self.times[rank] + self.latency))
            return CompletedRequest()

        def receive(source):
            message, arrival = self._queues[source][rank].get(timeout=60)
            self.times[rank] = max(self.times[rank], arrival)
            return memoryview(message)

        gather = ObjectGather(rank, self.size, send, receive).gather
        return SimpleNamespace(
            rank=rank,
            gather_objects=lambda value, root=None: gather(value, root),
            send=lambda array, dest: send(pickle.dumps(array), dest),
            recv=lambda array, source: np.copyto(array, pickle.loads(receive(source))),
        )

    def run(self, work):
        with ThreadPoolExecutor(self.size) as pool:
            return [*pool.map(lambda rank: work(self.comm(rank)), range(self.size))]


@pytest.mark.parametrize("size", [1, 2, 3, 4, 7, 12, 33])
def test_any_values_arrive_in_rank_order_after_log_p_hops(size):
    values = np.random.default_rng(size).integers(0, 3, size).tolist()
    for root in (None, 0, size // 2, size - 1):
        network = Network(size)
        gathered = network.run(lambda comm, root=root: comm.gather_objects(values[comm.rank], root))
        assert gathered == [values if root in (None, rank) else [] for rank in range(size)]
        assert max(network.times) <= (size - 1).bit_length()


@pytest.mark.parametrize("root", [None, 0, 2])
def test_messages_do_not_grow_with_the_ranks_if_all_but_the_first_have_one_value(root):
    lengths = {}
    for size in (8, 100):
        network = Network(size)
        network.run(lambda comm: comm.gather_objects(("b" if comm.rank else "a") * 1000, root))
        lengths[size] = network.longest
    assert 1000 < lengths[100] <= lengths[8] + 16 < 2200


@pytest.mark.parametrize(("latency", "trips"), [(1e-5, 20), (0.1, 3)])
def test_clocks_are_compared_along_a_tree(monkeypatch, latency, trips):
    nodes = [rank // 2 for rank in range(32)]
    ahead = 100 * np.random.default_rng(0).random(16)
    network, local = Network(len(nodes), latency), threading.local()

    def perf_counter():
        return network.times[local.rank] + ahead[nodes[local.rank]]

    def work(comm):
        local.rank = comm.rank
        return clocks.clock_offsets(comm, nodes)

    monkeypatch.setattr(clocks, "time", SimpleNamespace(perf_counter=perf_counter))
    for offsets in network.run(work):
        assert offsets == pytest.approx([ahead[0] - ahead[node] for node in nodes], abs=1e-9)
    levels, hops_of_gather = 4, 5
    assert max(network.times) <= (2 * trips * levels + hops_of_gather) * latency * 1.001
