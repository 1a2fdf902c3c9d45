"""What strategies.py makes of its runs: times to a loss, ratios with their intervals, and no more than these say."""

from dataclasses import replace
from typing import get_args

import pytest

from benchmarks.strategies.__main__ import CASES, OTHERS
from benchmarks.strategies.launch import ONE_NODE
from benchmarks.strategies.report import BEGIN, END, Cell, Ratio, fill_in
from benchmarks.strategies.runs import Run, best_factors
from hpctrain.job.settings import Parallel

LOSSES = [3.0, 2.0, 1.0]


def run(contender, seed, seconds, losses=LOSSES):
    samples = [10.0 * (index + 1) for index in range(len(losses))]
    times = [seconds * (index + 1) for index in range(len(losses))]
    return Run(
        "gpt", "1gbit", contender, seed, 1.0, times, samples, samples, losses, losses, train_seconds=times[-1]
    )  # fmt: skip


def test_the_target_is_reached_on_the_line_between_two_evaluations():
    its = run("DDP", 0, 4.0)
    assert its.until(1.5, its.seconds) == 10.0
    assert its.until(3.5, its.seconds) == 4.0
    assert its.until(0.5, its.seconds) is None


def test_a_ratio_has_students_interval():
    ratio = Ratio.of([2.0, 8.0])  # logarithms ln 4 - ln 2 and ln 4 + ln 2: their standard error is ln 2
    assert ratio.mean == pytest.approx(4.0)
    assert (ratio.low, ratio.high) == pytest.approx((4 * 2**-12.706, 4 * 2**12.706))
    assert "not told apart" in ratio.verdict
    assert "proves nothing" in Ratio.of([2.0]).verdict


def test_who_is_named_faster_slower_and_last():
    speeds = {"DDP": 4.0, "all_reduce": 5.0, "local_sgd": 1.0}
    runs = [run(name, seed, its + 0.001 * seed) for name, its in speeds.items() for seed in range(3)]
    exact, approximate, last = Cell("gpt", "1gbit", 1.5, runs).conclusions()
    assert exact.startswith("First of hpctrain's exact strategies: all_reduce")
    assert exact.endswith("slower than DDP.")
    assert approximate.startswith("First of hpctrain's approximate strategies: local_sgd")
    assert approximate.endswith("faster than DDP.")
    assert last.startswith("Last: all_reduce")


def test_who_does_not_reach_the_loss_is_last_and_has_no_ratio():
    runs = [run("DDP", 0, 4.0), run("all_reduce", 0, 3.0), run("local_sgd", 0, 1.0, [3.0, 2.9, 2.8])]
    cell = Cell("gpt", "1gbit", 1.5, runs)
    assert [line[0] for line in cell.table()[1:]] == ["all_reduce", "DDP", "local_sgd"]
    assert cell.table()[-1][4] == "not reached"
    assert [*cell.conclusions()][-1] == "Last: local_sgd, which did not come to the loss."


def test_a_run_that_failed_is_counted_and_not_averaged():
    runs = [run("DDP", 0, 4.0), replace(run("DDP", 1, 1.0), failed="exit code 1")]
    assert Cell("gpt", "1gbit", 1.5, runs).table()[1][2:5] == ["1, 1 failed", "x 1", "10.0"]


def test_only_the_marked_part_of_a_page_is_replaced(tmp_path):
    page = tmp_path / "page.md"
    page.write_text(f"before\n{BEGIN}\nold\n{END}\nafter\n")
    fill_in(page, [["a", "b"], ["1", "2"]])
    assert page.read_text() == f"before\n{BEGIN}\n\n| a | b |\n| --- | --- |\n| 1 | 2 |\n\n{END}\nafter\n"


def test_the_learning_rate_is_that_which_needs_the_fewest_samples():
    slow, fast = (
        replace(run("DDP", 0, 1.0, its), factor=factor) for its, factor in (([3, 2, 1], 1.0), ([3, 1, 2], 2.0))
    )
    short, shorter = (
        replace(run("gossip", 0, 1.0, its), factor=factor) for its, factor in (([3, 2.5], 0.5), ([3, 2.6], 2.0))
    )
    best = best_factors([slow, fast, short, shorter], {"gpt": 1.5})
    assert best == {("gpt", "1gbit", "DDP"): 2.0, ("gpt", "1gbit", "gossip"): 0.5}


def test_the_best_factor_is_that_of_all_seeds_and_not_of_the_luckiest():
    losses = {0.5: ([3, 1, 1], [3, 3, 1]), 1.0: ([3, 1.2, 1], [3, 1.2, 1]), 2.0: ([1, 1, 1], [3, 3, 3])}
    runs = [
        replace(run("DDP", seed, 1.0, its), factor=factor)
        for factor, seeds in losses.items()
        for seed, its in enumerate(seeds)
    ]
    assert best_factors(runs, {"gpt": 1.5}) == {("gpt", "1gbit", "DDP"): 1.0}


def test_a_run_that_went_on_has_a_time_to_the_loss_and_the_loss_of_the_common_samples():
    went_on = replace(run("gossip", 0, 1.0, [3.0, 2.5, 2.0, 1.0]), extra=1)
    line = dict(zip(*Cell("gpt", "1gbit", 1.5, [went_on]).table(), strict=True))
    assert (line["s to the loss"], line["loss at the end"], line["accuracy"]) == ("3.50", "2.00", "2.00")


@pytest.mark.parametrize("place", [ONE_NODE, "1gbit", "100mbit"])
@pytest.mark.parametrize("workload", ["gpt", "cnn"])
def test_every_strategy_competes_on_both_jobs_and_all_networks(workload, place):
    (names,) = (names for case, (*where, names) in CASES.items() if where == [workload, place] and case != OTHERS)
    strategies = set(get_args(Parallel.model_fields["strategy"].annotation)) - {"auto"}
    assert len(strategies) >= 7
    assert strategies - set(names) == (set() if place == ONE_NODE else {"hogwild"})
    assert {"DDP", "DDP PowerSGD", "asynchronous", "bounded"} <= set(names)
