"""Computed orders and rows equal stored ones, are well mixed, and never change."""

from __future__ import annotations

import numpy as np
import pytest

from hpctrain.data import order, survey
from hpctrain.data.loader import Loader
from hpctrain.data.order import MOST_SORTED, FeistelPermutation, epoch_order, hold_out, num_held_out
from hpctrain.data.partition import by_hash, by_random
from hpctrain.data.rows import RowRange, RowsAt, RowsExcept, positions_in

BILLION = 10**9


@pytest.fixture
def all_computed(monkeypatch):
    monkeypatch.setattr(order, "MOST_SORTED", 0)
    monkeypatch.setattr(order, "_MOST_IN_PATTERN", 8)


def deviations(cells, num_cells):
    """How many standard deviations chi-squared is away from that of uniform random cells."""
    expected = len(cells) / num_cells
    chi_squared = np.square(np.bincount(cells, minlength=num_cells) - expected).sum() / expected
    return abs(chi_squared - (num_cells - 1)) / np.sqrt(2 * (num_cells - 1))


def worst_pattern(permutation, other):
    """Of pairs at one position of both, and at positions that differ in one half of the network."""
    length, positions = len(permutation), np.arange(30_000) * 3
    first, side = permutation[positions], int(np.ceil(np.sqrt(length)))
    seconds = other[positions], permutation[positions + 1], permutation[positions + side]
    digits = (lambda ids: ids * 16 // length), (lambda ids: ids % side * 16 // side), (lambda ids: ids % 16)
    return max(deviations(digit(first) * 16 + digit(second), 256) for second in seconds for digit in digits)


@pytest.mark.parametrize("length", [MOST_SORTED + 1, BILLION, 2**50])
def test_neighbours_epochs_and_seeds_are_independent(length):
    assert worst_pattern(epoch_order(length, 0, 0), epoch_order(length, 0, 1)) < 4
    assert worst_pattern(epoch_order(length, 1, 0), epoch_order(length, 2, 0)) < 4
    assert worst_pattern(FeistelPermutation(length, [1, 2]), epoch_order(length, 0, 0)) > 100  # too few rounds


def test_a_position_gets_any_sample_and_a_batch_any_mixture():
    assert deviations(np.concatenate([epoch_order(BILLION, 0, epoch)[:1] for epoch in range(500)]) // 10**8, 10) < 4
    classes = epoch_order(BILLION, 0, 0)[:100_000] // 10**8  # of data that are sorted by class
    assert (classes.reshape(1000, 100) == 0).sum(1).var() == pytest.approx(9, rel=0.15)  # binomial


def test_the_bound_between_both_orders():
    assert isinstance(epoch_order(MOST_SORTED, 0, 0), np.ndarray)
    assert (np.bincount(epoch_order(MOST_SORTED + 1, 0, 0)[:]) == 1).all()
    assert (epoch_order(2**63 - 1, 0, 0)[-1000:] >= 0).all()


def test_stored_runs_depend_on_these_numbers():
    train, test = hold_out(BILLION, 0.2, 0)
    found = epoch_order(BILLION, 3, 5)[:3], test[:3], test[-2:], survey.measured_rows(train, 0, "auto")[:1]
    assert np.concatenate(found).tolist() == [298259021, 382252281, 704293945, 1, 3, 4, 999999989, 999999993, 152888]


@pytest.mark.parametrize("fraction", [1e-5, 0.2, 0.3, 0.999])
def test_held_out_samples_follow_no_period_and_no_trend(fraction):
    train, test = hold_out(BILLION, fraction, 0)
    assert (len(test), len(train) + len(test)) == (round(BILLION * fraction), BILLION)
    rows = test[np.random.default_rng(0).choice(len(test), 10_000, replace=False)]
    assert max(deviations(rows % period, period) for period in (10, 64, 1000)) < 4
    assert deviations(rows // 10**7, 100) < 4
    assert not len(positions_in(train, np.sort(rows)))


@pytest.mark.usefixtures("all_computed")
@pytest.mark.parametrize("length", [1, 2, 17, 100, 257, 1001])
def test_computed_rows_behave_like_arrays(length):
    every = np.arange(length)
    kept = RowsExcept(length + 3, np.array([0, 1, length + 1]))
    assert kept[:].tolist() == [*range(2, length + 1), length + 2]
    divisions = [[by(length, 3, rank, 5) for rank in range(3)] for by in (by_hash, by_random)]
    for fraction in (0, 0.01, 0.3, 0.5, 0.8):
        divisions.append(hold_out(length, fraction, 5))
        assert len(divisions[-1][1]) == num_held_out(length, fraction)
    for parts in divisions:
        np.testing.assert_array_equal(np.sort(np.concatenate([part[:] for part in parts])), every)
        for rows in (*parts, RowsAt(kept, parts[0])):
            stored, asked = rows[:], np.arange(length + 9)
            assert (np.diff(stored) > 0).all()
            np.testing.assert_array_equal(rows.searchsorted(asked), stored.searchsorted(asked))
            for others in (every[::3], RowRange(length // 3, length)):
                np.testing.assert_array_equal(stored[positions_in(rows, others)[:]], np.intersect1d(stored, others[:]))


@pytest.mark.usefixtures("all_computed")
@pytest.mark.parametrize("partition", ["batch", "range", "random", "hash"])
def test_computed_batches_are_the_same_in_any_world(open_ranks, everything, tmp_path, monkeypatch, partition):
    monkeypatch.setattr(survey, "MOST_MEASURED", 64)
    monkeypatch.setattr(survey, "_NUM_RUNS", 16)
    rows = np.arange(300.0)
    np.savez(tmp_path / "a.npz", x=np.where(rows % 7, rows, np.nan), y=rows)
    settings = {"source": "npy", "path": str(tmp_path / "a.npz"), "missing": "drop"}

    def batches(opened):
        options = {"batch_size": 50, "size": len(opened), "seed": 1, "shuffle": True, "prefetch": 0}
        epochs = [Loader(data.train, rank=rank, **options).epoch(2) for rank, data in enumerate(opened)]
        return [sorted(row for part in parts for row in part.targets[:, 0]) for parts in zip(*epochs, strict=True)]

    alone, three = open_ranks(1, **settings), open_ranks(3, partition=partition, **settings)
    assert batches(three) == batches(alone)
    assert sorted([*np.concatenate(batches(three)), *everything(three, "test")[2][:, 0]]) == [*rows[rows % 7 > 0]]
    inputs = everything(three)[1]
    np.testing.assert_allclose(inputs, everything(alone)[1], atol=1e-12)
    assert (inputs.mean(), inputs.std()) == pytest.approx((0, 1), abs=0.15)
    assert "those of 64 training samples" in three[0].report[-1]
