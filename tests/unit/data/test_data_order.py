"""Orders are permutations that depend on their key alone."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpctrain.data.loader import Loader
from hpctrain.data.order import Purpose, _sorting_order, batch_of, epoch_order, hold_out, keyed_order, num_batches


@given(st.integers(0, 300), st.integers(0, 2**70), st.integers(0, 2**40))
def test_an_epoch_is_a_permutation(length: int, seed: int, epoch: int) -> None:
    order = epoch_order(length, seed, epoch)
    assert order.dtype == np.int64
    np.testing.assert_array_equal(np.sort(order), np.arange(length))
    np.testing.assert_array_equal(order, epoch_order(length, seed, epoch))


def test_the_order_is_the_sorting_order_of_philox() -> None:
    words = np.random.Philox(key=np.array([3, 5], dtype=np.uint64)).random_raw(100)
    np.testing.assert_array_equal(epoch_order(100, seed=3, epoch=5), np.argsort(words))


def test_seed_epoch_and_purpose_each_change_the_order() -> None:
    orders = [
        keyed_order(50, Purpose.EPOCH, 0, 0),
        keyed_order(50, Purpose.EPOCH, 1, 0),
        keyed_order(50, Purpose.EPOCH, 0, 1),
        keyed_order(50, Purpose.SPLIT, 0, 0),
        keyed_order(50, Purpose.PARTITION, 0, 0),
    ]
    assert len({tuple(order) for order in orders}) == len(orders)


def test_every_position_gets_every_sample_about_equally_often() -> None:
    counts = np.zeros((4, 4), dtype=int)
    for epoch in range(2000):
        counts[np.arange(4), epoch_order(4, 0, epoch)] += 1
    assert counts.min() > 420  # 500 expected, deviation 19
    assert counts.max() < 580


@given(st.integers(0, 200), st.integers(1, 50))
def test_batches_cover_the_order(length: int, batch_size: int) -> None:
    order = epoch_order(length, 0, 0)
    count = num_batches(length, batch_size)
    batches = [order[batch_of(length, batch_size, index)] for index in range(count)]
    assert all(len(batch) == batch_size for batch in batches[:-1])
    np.testing.assert_array_equal(np.concatenate([np.empty(0, np.int64), *batches]), order)


@given(st.lists(st.tuples(st.integers(0, 3), st.integers(0, 40))))
def test_keys_that_are_equal_or_differ_only_in_their_low_bits_are_sorted_stably(pairs):
    keys = np.array([high * 2**62 + low for high, low in pairs], np.uint64)
    np.testing.assert_array_equal(_sorting_order(keys), np.argsort(keys, kind="stable"))


class Shard:
    chunks = None

    def __init__(self, length, held):
        self.length, self.held = length, held

    def __len__(self):
        return self.length

    def read(self, ids):
        return ids, ids


@pytest.mark.parametrize(("length", "shuffle"), [(1, True), (1000, False), (1000, True), (2**20 + 77, True)])
@pytest.mark.parametrize("part", [slice(0), slice(None, None, 7), slice(300, 900)])
def test_a_rank_gets_the_samples_of_each_batch_that_it_holds(length, shuffle, part):
    ids, batch_size = np.arange(length), length // 5 + 3
    loader = Loader(
        Shard(length, ids[part]), batch_size=batch_size, rank=0, size=3, seed=4, shuffle=shuffle, prefetch=0
    )
    count = loader.batches_per_epoch

    def check(batches, global_batches):
        for batch, whole in zip(batches, global_batches, strict=True):
            assert batch.global_size == len(whole)
            np.testing.assert_array_equal(batch.ids, whole[np.isin(whole, ids[part])])

    for epoch, start in (0, 0), (0, 3), (1, 4):
        order = epoch_order(length, 4, epoch) if shuffle else ids
        check(loader.epoch(epoch, start), [order[k * batch_size : (k + 1) * batch_size] for k in range(start, count)])
    check(loader.evaluation(batch_size), [ids[k::count] for k in range(count)])


@given(st.integers(0, 300), st.floats(0, 0.999), st.integers(0, 2**32))
def test_a_split_is_disjoint_and_complete(length: int, fraction: float, seed: int) -> None:
    train, test = hold_out(length, fraction, seed)
    np.testing.assert_array_equal(np.sort(np.concatenate([train, test])), np.arange(length))
    assert (np.diff(train) > 0).all()
    assert (np.diff(test) > 0).all()
    assert length == 0 or len(train) >= 1
    assert abs(len(test) - length * fraction) <= 1
    assert len(test) > 0 or fraction == 0 or length < 2


def test_a_split_depends_on_its_seed() -> None:
    assert len(hold_out(1797, 0.2, 0)[1]) == 359
    assert not np.array_equal(hold_out(100, 0.2, 0)[1], hold_out(100, 0.2, 1)[1])
