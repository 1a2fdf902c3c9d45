"""Walks of a user's objects find state wherever Python keeps it, and give the digests and paths that runs store."""

import random
from collections import OrderedDict, deque
from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from hpctrain.adopt.call_data import describe_data  # noqa: E402
from hpctrain.adopt.torch_fingerprint import Budget  # noqa: E402
from hpctrain.adopt.torch_slots import SlotSearch  # noqa: E402
from hpctrain.checks.samples.sample_digest import SampleDigest  # noqa: E402
from hpctrain.parallel.torch_block_arguments import BlockArguments  # noqa: E402
from hpctrain.run.following.fingerprints import Fingerprints, digest_of_batch  # noqa: E402
from hpctrain.run.loading.sample_checksum import checksum  # noqa: E402
from hpctrain.torch_support.torch_user_state import state_kept  # noqa: E402
from hpctrain.train.task_arguments import describe_arguments  # noqa: E402

CALLS = []


@dataclass(slots=True)
class Cache:
    keys: list


@dataclass(slots=True)
class Window(Cache):
    size: int


class Counting:
    total = 0

    def __init__(self, count=0):
        def add(step):
            nonlocal count
            count += step
            return count

        self.add, self.rng = partial(add, step=1), random.Random(0)
        self.recent, self.order, self.sums = deque([0], 2), OrderedDict(a=1, b=2), np.zeros(2)

    def step(self):
        CALLS.append(self.rng.random())
        Counting.total += self.add()
        self.add.keywords["step"] += 1
        self.recent.append(1)
        self.order.move_to_end(next(iter(self.order)))
        self.sums += 1
        return repr([CALLS, Counting.total, self.recent, self.order, self.sums])


def slots_of(root):
    return SlotSearch({"root": root}, torch.nn.Identity(), {}, {}, set()).slots


def test_digests_are_those_that_runs_have_stored():
    plain = {"x": torch.arange(1_100_000).view(1000, -1).T, "y": np.arange(5000), "names": [*"abc" * 500]}
    sample = {**plain, "windows": [Window([1], 2)] * 40}
    assert digest_of_batch([sample, Window([1], 2)]) == 61407
    assert [*Fingerprints({"sample": sample}).digests.values()] == [1075, 27840, 62314, 9654]
    assert checksum(sample) == 1899799392
    assert SampleDigest.of([sample]).suffix == "-held-aef0eeb0"
    assert checksum(describe_data(sample, str)) == 942169155
    assert describe_arguments(Cache, [sample], {}) == {"keys": "data b88879af0785d9a1"}
    assert Budget().fingerprint(plain).outline == 280393293


def test_paths_are_those_that_runs_have_stored():
    counting = Counting()
    slots = slots_of(counting.step)
    assert {"root[0].add[1]", "root[0].rng", "Counting.total", f"{__name__}.CALLS"} < slots.keys()
    enclosed = slots["Counting.__init__.count"]
    enclosed.holder.put(enclosed.key, 7)
    assert counting.add() == 8


def test_a_call_is_undone():
    step, results = Counting().step, set()
    for _ in range(2):
        with state_kept([step]) as obstacle:
            results.add(step())
    assert (len(results), obstacle, CALLS) == (1, "", [])


def test_slots_count_with_those_of_base_classes():
    window = Window([1], 2)
    assert "root.keys" in slots_of(window)
    assert "window .keys" in Fingerprints({"window": window}).digests
    arguments = BlockArguments([window])
    assert arguments.again()[0] is window
    window.keys.append(2)
    arguments.release_changed()
    assert arguments.again() == [Window([1], 2)]


def test_of_a_data_set_only_the_generators_are_set_back():
    dataset = torch.utils.data.TensorDataset(torch.ones(2))
    dataset.is_scaled, dataset.random = False, np.random.default_rng(1)
    with state_kept([{"data": dataset}]):
        dataset.tensors[0].mul_(2)
        dataset.is_scaled, drawn = True, dataset.random.random()
    assert (dataset.is_scaled, dataset[0][0], dataset.random.random()) == (True, 2, drawn)
