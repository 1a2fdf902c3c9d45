"""How choice.py grades `auto`: against the best way, in the same turns."""

import pytest

from benchmarks.choice.__main__ import GRADING_JOBS, _off
from benchmarks.choice.calibration import DATA, calibrate
from benchmarks.harness.result_files import read_measurements
from hpctrain.costs.calibration import CALIBRATION, Calibration


def runs(taken, seconds, asked=None, first_turn=1):
    return [
        {"asked": asked or taken, "taken": taken, "turn": turn, "seconds": its}
        for turn, its in enumerate(seconds, first_turn)
    ]


def test_a_drift_of_the_machine_is_no_difference_between_ways():
    # `auto` only runs in the first turns, which were slow: over all runs, its way has twice the median of the other.
    drifting = [2.0, 2.0, 2.0, 1.0, 1.0, 1.0, 1.0]
    found = runs("all_reduce", drifting) + runs("tensor=2", drifting) + runs("all_reduce", drifting[:3], "auto")
    assert _off(found, "all_reduce")[0] == 0


def test_a_drift_does_not_hide_a_bad_choice():
    found = runs("all_reduce", [1.3, 1.3, 1.3, 2.6, 2.6]) + runs("tensor=2", [1.0, 1.0, 1.0, 2.0, 2.0])
    off, best, seconds = _off(found + runs("all_reduce", [1.3] * 3, "auto"), "all_reduce")
    assert (off, best, seconds) == (pytest.approx(0.3), "tensor=2", 1.0)


def test_a_choice_that_came_after_another_way_had_dropped_out():
    found = runs("all_reduce", [1.0] * 3) + runs("tensor=2", [5.0]) + runs("domain=2", [1.5] * 2, "auto", first_turn=2)
    assert _off(found, "domain=2")[:2] == (0.5, "all_reduce")


def test_the_intervals_come_from_kept_runs_of_other_jobs_than_those_that_grade():
    kept = read_measurements(DATA)
    assert calibrate(kept) == CALIBRATION
    assert GRADING_JOBS.keys().isdisjoint(run["job"] for run in kept)


def test_a_calibration_finds_the_fixed_time_and_leaves_out_the_extremes():
    measured = [
        {"seconds": ratio * (seconds + crowding * 0.002), "crowding": crowding, "forecast": {"step_seconds": seconds}}
        for seconds, crowding in ((0.004, 2), (0.1, 1))
        for ratio in (0.3, 0.8, *[1.0] * 26, 1.3, 4.0)
    ]
    assert calibrate(measured) == Calibration(0.002, 0.8, 1.3)
    assert calibrate(measured).interval(0.096, 2) == pytest.approx((0.08, 0.13))
    with pytest.raises(SystemExit, match="needs 19 runs, and there are 18"):
        calibrate(measured[:18])
