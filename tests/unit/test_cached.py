"""The first use of a cached property may wait for another thread."""

from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

from hpctrain.base.cached import cached_without_lock


def test_two_instances_compute_their_values_at_the_same_time_and_once():
    both, computed = Barrier(2), []

    class Group:
        @cached_without_lock
        def memory(self):
            computed.append(self)
            return both.wait(timeout=30)

    groups = Group(), Group()
    with ThreadPoolExecutor(2) as threads:
        first = [*threads.map(lambda group: group.memory, groups)]
    assert sorted(first) == [0, 1]
    assert [group.memory for group in groups] == first
    assert len(computed) == 2
