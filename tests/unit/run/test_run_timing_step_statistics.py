import subprocess
import sys
from collections.abc import Sequence

import numpy as np
import pytest

from hpctrain.collectives.group import Group
from hpctrain.comm.solo import Solo
from hpctrain.run.timing.step_statistics import KEPT_STEPS, StepStatistics
from hpctrain.run.timing.step_timer import SECTIONS


def test_totals_leave_the_first_step_out_of_the_median() -> None:
    step_statistics = StepStatistics()
    for seconds in (100.0, 1.0, 2.0, 3.0):
        step_statistics.add(
            {"compute": seconds / 2, "communication": 0.0, "optimizer": 0.0, "data": seconds / 2, "other": 0.0}, 53
        )
    totals = step_statistics.totals(Group(Solo()))
    assert totals["step_seconds"] == {"median": 2.0, "p90": pytest.approx(2.8)}
    assert totals["breakdown_seconds"]["compute"] == pytest.approx(106 / 8)
    assert totals["samples_per_second"] == pytest.approx(2.0)
    assert totals["train_seconds"] == pytest.approx(106)
    assert totals["bytes_sent"] == [0]
    assert totals["peak_rss_bytes"][0] > 10**6
    assert step_statistics.warm_up_seconds(Group(Solo())) == pytest.approx(98.0)


def test_a_first_step_faster_than_a_median_one_warmed_nothing_up() -> None:
    step_statistics = StepStatistics()
    for seconds in (1.0, 5.0):
        step_statistics.add({**dict.fromkeys(SECTIONS, 0.0), "compute": seconds}, 1)
    assert step_statistics.warm_up_seconds(Group(Solo())) == 0


def test_a_run_without_steps_has_totals_too() -> None:
    assert StepStatistics().totals(Group(Solo()))["samples_per_second"] == 0
    assert StepStatistics().gather_steps(Group(Solo())) == {}
    assert StepStatistics().warm_up_seconds(Group(Solo())) == 0


def statistics_of(num_steps: int) -> StepStatistics:
    """Step s computes for s seconds, and makes data ready for 2 s."""
    step_statistics = StepStatistics()
    for step in range(num_steps):
        step_statistics.add({**dict.fromkeys(SECTIONS, 0.0), "compute": step, "data": 2 * step}, 1)
    return step_statistics


@pytest.mark.parametrize(
    ("num_steps", "kept"),
    [
        (1, [0]),
        (3, [2]),
        (5, [3, 4]),
        (KEPT_STEPS + 1, range(3, KEPT_STEPS + 1)),
        (KEPT_STEPS + 9, range(9, KEPT_STEPS + 9)),
    ],
)
def test_the_newest_steps_are_kept_without_the_first_ones(num_steps: int, kept: Sequence[int]) -> None:
    steps = statistics_of(num_steps).gather_steps(Group(Solo()))
    assert list(steps) == list(SECTIONS)
    assert steps["compute"].dtype == np.float32
    assert steps["compute"].tolist() == [[step] for step in kept]
    assert steps["data"].tolist() == [[2 * step] for step in kept]
    assert not steps["optimizer"].any()


def test_forked_workers_do_not_lower_the_memory_of_a_rank() -> None:
    """In a process of its own, since three workers share its 100 MB."""
    program = """
import os, numpy
from hpctrain.run.timing.step_statistics import _peak_share_bytes
data = numpy.ones(100_000_000, numpy.uint8)
alone = _peak_share_bytes()
wait, release = os.pipe()
for _ in range(3):
    if not os.fork():
        os.close(release)
        os.read(wait, 1)
        os._exit(0)
print(_peak_share_bytes() - alone)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120, check=True)
    assert abs(int(done.stdout)) < 30_000_000
