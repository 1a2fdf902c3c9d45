"""How choice.py grades `auto`: against the best way, in the same turns."""

import pytest

from benchmarks.choice.__main__ import _off


def runs(taken, seconds, asked=None, first_turn=1):
    return [
        {"asked": asked or taken, "taken": taken, "turn": turn, "seconds": its}
        for turn, its in enumerate(seconds, first_turn)
    ]


def test_a_drift_of_the_machine_is_no_difference_between_ways():
    # `auto` only runs in the first turns, which were slow: over all runs, its way has twice the median of the other.
    drifting = [2.0, 2.0, 2.0, 1.0, 1.0, 1.0, 1.0]
    found = runs("all_reduce", drifting) + runs("tensor=2", drifting) + runs("all_reduce", drifting[:3], "auto")
    assert _off(found)[0] == 0


def test_a_drift_does_not_hide_a_bad_choice():
    found = runs("all_reduce", [1.3, 1.3, 1.3, 2.6, 2.6]) + runs("tensor=2", [1.0, 1.0, 1.0, 2.0, 2.0])
    off, best, seconds = _off(found + runs("all_reduce", [1.3] * 3, "auto"))
    assert (off, best, seconds) == (pytest.approx(0.3), "tensor=2", 1.0)


def test_a_choice_that_came_after_another_way_had_dropped_out():
    found = runs("all_reduce", [1.0] * 3) + runs("tensor=2", [5.0]) + runs("domain=2", [1.5] * 2, "auto", first_turn=2)
    assert _off(found)[:2] == (0.5, "all_reduce")
