"""Fingerprints see changes with bounded work, run no code of the script, and keep no sample."""

import random
from collections import Counter

import numpy as np
import pytest

from hpctrain.run.following.fingerprints import Fingerprints


def digests(value):
    return Fingerprints({"value": value}).digests


@pytest.mark.parametrize("shape", [(), (7,), (300, 200), (4096, 4096)])
def test_an_array_counts_by_its_values(shape):
    array = np.zeros(shape, np.int8)
    before = digests(array)
    assert before == digests(array.copy(order="F"))
    array.reshape(-1)[::97] = 1
    assert digests(array) != before


def test_the_work_is_bounded():
    huge = np.broadcast_to(np.zeros(1), (10**6, 10**6))
    nested = [[[[[huge] * 30] * 30] * 30] * 30] * 30
    assert 0 < len(digests(nested)) <= 10_000


def test_no_code_of_the_script_runs_and_nothing_is_drawn():
    calls = []

    class Watched(dict):
        def __getattribute__(self, name):
            calls.append(name)

        __iter__ = __len__ = __repr__ = lambda self: calls.append("a method")

    class Lazy:
        __getattribute__ = Watched.__getattribute__
        __next__ = __iter__ = Watched.__iter__
        size = property(Watched.__iter__)

    stream = (calls.append(number) for number in range(3))
    generator = np.random.default_rng(0)
    states = random.getstate(), generator.bit_generator.state
    assert digests([Watched(a=1), Lazy(), stream, generator, np.zeros(10**5)])
    assert (calls, (random.getstate(), generator.bit_generator.state)) == ([], states)


def test_no_sample_is_kept():
    kept = digests(Counter(diagnosis=3))
    assert "diagnosis" not in str(kept)
    assert all(digest < 2**16 for digest in kept.values())
