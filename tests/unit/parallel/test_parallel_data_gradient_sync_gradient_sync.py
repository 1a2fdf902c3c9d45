from __future__ import annotations

import threading
import time
from collections import defaultdict
from collections.abc import Iterator

import pytest

from hpctrain.comm.background import BackgroundWorker, Condition
from hpctrain.comm.communicator import Steps
from hpctrain.parallel.data.gradient_sync.gradient_sync import BucketQueue


class Exchanges:
    """Notes when buckets leave; one is exchanged when its `arrived` is set."""

    def __init__(self) -> None:
        self.left: list[tuple[int, int]] = []
        self.arrived: dict[int, threading.Event] = defaultdict(threading.Event)

    def steps(self, bucket: int, channel: int) -> Steps[None]:
        self.left.append((bucket, channel))
        yield Condition(self.arrived[bucket].is_set)

    def wait_for(self, expected: list[tuple[int, int]]) -> None:
        last = time.monotonic() + 60
        while sorted(self.left) != expected and time.monotonic() < last:
            time.sleep(0.001)
        assert sorted(self.left) == expected


@pytest.fixture
def worker() -> Iterator[BackgroundWorker]:
    made = BackgroundWorker()
    yield made
    made.close()


def test_a_bucket_leaves_when_it_is_full_and_those_before_it_in_its_channel_are_exchanged(
    worker: BackgroundWorker,
) -> None:
    exchanges = Exchanges()
    queue = BucketQueue(worker, exchanges.steps, num_channels=2)
    queue.fill(2, num_buckets=4)
    queue.fill(1, num_buckets=4)
    exchanges.wait_for([(1, 1)])  # 2 is full, and stands behind 0
    queue.fill(0, num_buckets=4)
    exchanges.wait_for([(0, 0), (1, 1)])  # while 1 is still on its way
    exchanges.arrived[0].set()
    exchanges.wait_for([(0, 0), (1, 1), (2, 0)])
    for bucket in range(4):
        exchanges.arrived[bucket].set()
    queue.finish(num_buckets=4)
    assert sorted(exchanges.left) == [(0, 0), (1, 1), (2, 0), (3, 1)]


def test_each_pass_exchanges_each_bucket_once(worker: BackgroundWorker) -> None:
    exchanges = Exchanges()
    queue = BucketQueue(worker, exchanges.steps, num_channels=3)
    for bucket in range(5):
        exchanges.arrived[bucket].set()
    for filled in ([], [4, 0], [0, 1, 2, 3, 4]):
        exchanges.left.clear()
        for bucket in filled:
            queue.fill(bucket, num_buckets=5)
        queue.finish(num_buckets=5)
        assert sorted(exchanges.left) == [(bucket, bucket % 3) for bucket in range(5)]


@pytest.mark.parametrize("num_buckets", [0, 1])
def test_fewer_buckets_than_channels(worker: BackgroundWorker, num_buckets: int) -> None:
    exchanges = Exchanges()
    exchanges.arrived[0].set()
    queue = BucketQueue(worker, exchanges.steps, num_channels=4)
    queue.finish(num_buckets)
    assert len(exchanges.left) == num_buckets


def test_what_goes_wrong_on_the_way_is_raised_by_finish(worker: BackgroundWorker) -> None:
    def exchange(bucket: int, channel: int) -> Steps[None]:
        yield Condition(lambda: True)
        if bucket == 1:
            raise ValueError("lost")

    queue = BucketQueue(worker, exchange, num_channels=2)
    for _ in range(2):
        with pytest.raises(ValueError, match="lost"):
            queue.finish(num_buckets=3)


def test_the_worker_polls_no_more_often_than_asked_and_finish_does_not_wait_for_it(worker: BackgroundWorker) -> None:
    polls, has_arrived = [], threading.Event()

    def test() -> bool:
        polls.append(1)
        return has_arrived.is_set()

    def exchange(bucket: int, channel: int) -> Steps[None]:
        yield Condition(test)

    queue = BucketQueue(worker, exchange, num_channels=1, poll_seconds=1000.0)
    queue.fill(0, 1)
    time.sleep(0.1)
    assert len(polls) <= 1
    has_arrived.set()
    queue.finish(1)
