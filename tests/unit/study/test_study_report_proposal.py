"""The answer and the paragraph: their numbers are those of the tables, and they hide nothing."""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import pytest
from studies import a_report, a_run, failed, forecasts, noisy

from hpctrain.study.forecast import Scaling
from hpctrain.study.report import tables
from hpctrain.study.report.answer import answer, choice, key_numbers, question
from hpctrain.study.report.caveats import caveats as all_caveats
from hpctrain.study.report.findings import Findings
from hpctrain.study.report.form import form_files, form_tables
from hpctrain.study.report.proposal import paragraph
from hpctrain.study.results import Method, RequestedHours, StudyRun

STRONG, WEAK = Scaling.STRONG, Scaling.WEAK
FOUR = {
    f"parallel.strategy={name}": factor for name, factor in [("central", 3.0), ("all_reduce", 1.0), ("gossip", 0.4)]
}


def findings(runs: Sequence[StudyRun], **changes: Any) -> Findings:
    return Findings.of(a_report(runs, **changes))


def caveats(found: Findings) -> Iterator[str]:
    return (caveat.warning for caveat in all_caveats(found))


def on_nodes(seconds: dict[int, tuple[float, ...]], **changes: Any) -> Findings:
    """The steps of each repeat, by nodes of two ranks."""
    runs = [(2 * nodes, *each) for nodes, times in seconds.items() for each in enumerate(times)]
    return findings([a_run(STRONG, ranks, repeat, seconds=step, **changes) for ranks, repeat, step in runs])


def cells(found: Findings, mode: Scaling) -> dict[str, str]:
    """The row of the largest world, by the head of its column."""
    table = tables.of_mode(found, mode)[0]
    return dict(zip(table.head, table.rows[-1], strict=True))


CASES = {
    "good": (
        {1: (8, 8.2), 2: (4.2, 4.3), 8: (1.6, 1.7), 16: (1.4, 1.5)},
        "the time per step falls from 8.10 s on one node to 1.65 s on 8 nodes, a speed-up of 4.91 at a parallel "
        "efficiency of 61% (range: 59% to 64%). On 16 nodes the efficiency drops to 35%.",
        "We therefore plan to run most jobs on 2 nodes, and the largest on 8 nodes. A full training of 2,000 steps on "
        "2 nodes takes about 2.4 hours and costs 4.72 node-hours.",
    ),
    "costly": ({1: (8, 8), 8: (4, 4)}, "2.00 at a parallel efficiency of only 25%.", "each training on one node"),
    "none": (
        {1: (8, 8), 2: (7.8, 7.9)},
        "adding nodes brings little or no gain: a step takes 8.00 s on one node and 7.85 s on 2 nodes.",
        "each training on one node",
    ),
    "slower": ({1: (8, 8.2), 2: (13, 14)}, "adding nodes makes the training slower", "each training on one node"),
    "one size": ({4: (2, 2.1)}, "of digits_cnn on 4 nodes", "We have not yet measured how it scales."),
    "noisy": ({1: (8, 9), 2: (4, 20)}, "could be anywhere from 20% to 112%.", "We will repeat the measurement"),
}


@pytest.mark.parametrize("case", CASES)
def test_each_outcome_has_its_own_words_and_no_figure_stands_three_times(case: str) -> None:
    seconds, result, plan = CASES[case]
    found = on_nodes(seconds)
    text = paragraph(found)
    assert result in text
    assert plan in text
    assert ("We therefore plan" in text) == (case not in ("one size", "noisy"))
    assert not re.search(r"\b1 (rank|node)|0\.\d+ times|world|--|  ", text)
    screen = " ".join([*answer(found), *caveats(found), *(number.value for number in key_numbers(found)), text])
    assert max(Counter(re.findall(r"\d+%|\d+\.\d+", screen)).values()) <= 2


@pytest.mark.parametrize(("repeats", "kind"), [(1, "single runs"), (3, "(range: "), (5, "(90% interval: ")])
def test_numbers_in_words_are_those_of_the_tables(repeats: int, kind: str) -> None:
    found = findings(noisy(repeats=repeats, sizes=(1, 2, 4), target=True), target="test_accuracy=0.95")
    text, shown = paragraph(found), [number.value for number in key_numbers(found)]
    assert kind in text
    for mode in Scaling:
        efficiency = form_tables(found)[f"scaling-{mode.value}"].rows[-1][-1]
        assert f"efficiency of {efficiency.split()[0]}" in text
        assert efficiency in shown
    assert shown[2] in {row[-1] for mode in Scaling for row in tables.of_mode(found, mode)[0].rows}
    assert f"Reaching test_accuracy=0.95 costs {shown[2].partition(' (')[0]} with " in text


def test_it_says_where_and_how_often() -> None:
    assert paragraph(findings(noisy(repeats=2))).startswith(
        "We measured the training of digits_cnn on 1 to 4 nodes with 2 ranks each (per node: AMD EPYC 7763, 4 cores, "
        "24 GiB of memory), using hpctrain 0.1.0 and Open MPI 5.0.11. Times are medians of 2 runs."
    )
    assert question(findings(noisy([WEAK], repeats=1))) == "1, 2, 4 and 8 ranks, weak scaling, once each"


def test_it_warns_of_other_programs() -> None:
    loaded, idle = (on_nodes(CASES["good"][0], other_load=load) for load in (0.4, 0.05))
    assert next(caveats(loaded)).startswith("Other programs used up to 40% of the cores during the runs.")
    assert "Other programs were using the machine" in paragraph(loaded)
    assert [*caveats(idle)] == []


def test_failed_runs_are_told() -> None:
    runs = [failed(run, "out of memory") if run.ranks == 8 else run for run in noisy(repeats=1)]
    found = findings(runs)
    assert "Of 8 runs, 2 did not complete and are left out." in paragraph(found)
    assert "on 1 and 2 nodes" in paragraph(found)
    assert tables.unfinished(found).rows[0][1:3] == ("failed", "out of memory")
    assert tables.of_mode(found, STRONG)[0].note == "No run with 8 ranks completed."


def test_one_machine_and_crowded_cores_are_told() -> None:
    runs = [replace(run, nodes=1, ranks_per_core=max(1.0, run.ranks / 2)) for run in noisy(repeats=1)]
    text = " ".join(caveats(findings(runs)))
    assert "All ranks ran on one machine" in text
    assert "From 4 ranks up there were more ranks than cores (up to 4 ranks on a core)" in text
    assert "on 1 to 8 ranks of a single node" in paragraph(findings(runs))
    assert [row[0] for row in tables.of_mode(findings(runs), WEAK)[0].rows] == ["1", "2", "4*", "8*"]
    clean = " ".join(caveats(findings(noisy(repeats=1))))
    assert "one machine" not in clean
    assert "more ranks than cores" not in clean


def test_ranks_with_other_numbers_of_cores_are_told() -> None:
    runs = [a_run(STRONG, ranks, cores=ranks * of) for ranks, of in ((1, 1), (2, 1), (4, 2))]
    told = "A rank did not have as many cores in all worlds: 1 with 1 rank, 1 with 2 ranks and 2 with 4 ranks."
    assert any(sentence.startswith(told) for sentence in caveats(findings(runs)))
    assert not any("as many cores" in sentence for sentence in caveats(findings(runs[:2])))


def test_variants_are_not_told_apart_by_one_rank_by_single_runs_or_where_ranges_overlap() -> None:
    slow_alone = [
        replace(run, step_seconds=1e-9) if run.ranks == 1 and "central" in run.variant else run
        for run in noisy([STRONG], variants=FOUR, repeats=2, sizes=(1, 2))
    ]
    assert choice(findings(slow_alone)) == "gossip does the most samples a second with 2 ranks in strong scaling."
    single = findings(noisy([STRONG], variants=FOUR, repeats=1, sizes=(1, 2)))
    assert "single runs do not show how much is chance" in choice(single)
    alike = {"parallel.strategy=gossip": 1.0, "parallel.strategy=central": 1.01}
    assert "their ranges overlap. The following is about" in choice(
        findings(noisy([STRONG], variants=alike, noise=0.1))
    )
    only_one_rank = findings(noisy([STRONG], variants=FOUR, repeats=3, sizes=(1,)))
    assert choice(only_one_rank).endswith("so they are not compared.")
    apart = [a_run(STRONG, ranks, variant=name) for name, ranks in (("short", 2), ("long", 4), ("long", 8))]
    assert choice(findings(apart, is_imported=True)).startswith("long is described here.")


def test_numbers_are_said_to_be_of_their_variant() -> None:
    found = findings(noisy(variants=FOUR, repeats=5, target=True), target="test_loss=0.1")
    assert all(sentence.count("gossip") for sentence in answer(found))
    assert all("gossip" in number.where for number in key_numbers(found)[:3])


@pytest.mark.parametrize("mode", Scaling)
@pytest.mark.parametrize("ranks", [8, 64])
def test_a_series_of_one_size_does_not_lead(mode: Scaling, ranks: int) -> None:
    stray = a_run(mode, ranks, seconds=1e-6, variant="stray")
    found = findings([stray, *noisy([WEAK], variants={"whole": 1.0})], is_imported=True)
    assert found.subject == "digits_cnn (whole)"
    assert choice(found).startswith("whole is described here.")


def test_each_file_of_the_form_names_its_variant() -> None:
    files = dict(form_files(findings(noisy(variants=FOUR))))
    for name in ("scaling-weak.csv", "scaling-weak.tex", "jobs.csv", "jobs.tex", "files.tex"):
        assert "gossip" in files[name]


def test_conclusions_obey_their_intervals() -> None:
    seconds = {1: (0.9, 1.0, 1.1), 2: (0.2, 0.6, 4.0), 4: (0.3, 0.3, 0.3)}
    wild = [a_run(STRONG, ranks, i, seconds=each) for ranks, told in seconds.items() for i, each in enumerate(told)]
    wild = [replace(run, nodes=1) for run in wild]
    assert answer(findings(wild))[0].endswith("so the efficiency on 2 ranks may be from 11% to 275%.")
    assert next(caveats(findings(wild))).startswith("Repeated runs differ too much for conclusions")
    seconds = {1: (1.0, 1.0), 2: (0.8, 1.05)}
    unsure = [a_run(STRONG, ranks, i, seconds=each) for ranks, told in seconds.items() for i, each in enumerate(told)]
    assert "little or no gain" in answer(findings(unsure))[0]


def test_runs_that_both_modes_share_tell_of_noise_without_repeats() -> None:
    runs = [a_run(STRONG, 1, seconds=0.1), a_run(WEAK, 1, seconds=0.25), a_run(STRONG, 2, seconds=0.06)]
    assert "a step with 1 rank and 64 samples takes from 100 ms to 250 ms" in next(caveats(findings(runs)))


def test_nothing_is_concluded_from_ranks_that_share_cores() -> None:
    runs = [replace(run, nodes=1, ranks_per_core=max(1.0, run.ranks / 2)) for run in noisy([STRONG])]
    assert answer(findings(runs)) == ["Strong scaling: efficient up to 2 ranks."]
    assert "not yet measured how it scales to more cores" in paragraph(findings(runs[5:]))


def test_what_limits_it_is_told() -> None:
    runs = [a_run(STRONG, 1), a_run(STRONG, 8, communication=0.5, seconds=0.52)]
    assert "The largest loss is in communication." in paragraph(findings(runs))
    together = [replace(run, waiting=0.0) for run in runs]
    assert "is in communication, including waits for slower ranks." in paragraph(findings(together))


def test_of_compared_variants_the_cheapest_is_told_of_first() -> None:
    by_throughput = findings(noisy(variants=FOUR, repeats=5))
    assert {series.variant for series in by_throughput.lead} == {"parallel.strategy=gossip"}
    assert "gossip does the most samples a second with 8 ranks in strong scaling." in paragraph(by_throughput)
    runs = [
        replace(run, node_hours_to_target=0.5 if "central" in run.variant else 0.9, seconds_to_target=9.0)
        for run in noisy(variants=FOUR, repeats=2)
    ]
    by_cost = findings(runs, target="test_loss=0.1")
    assert "central reaches test_loss=0.1 in the fewest node-hours with 8 ranks in strong" in paragraph(by_cost)
    table = tables.comparison(by_cost, STRONG)
    assert table is not None
    assert [row[0] for row in table.rows] == ["central", "all_reduce", "gossip"]


def test_variants_are_compared_in_a_world_that_all_have() -> None:
    runs = noisy(variants=FOUR, repeats=1, sizes=(1, 2, 4))
    lost = [failed(run, "no") if run.ranks == 4 and "gossip" in run.variant else run for run in runs]
    table = tables.comparison(findings(lost), STRONG)
    assert table is not None
    assert {row[table.head.index("ranks")] for row in table.rows} == {"2"}
    gone = [failed(run, "no") if "gossip" in run.variant else run for run in runs]
    table = tables.comparison(findings(gone), STRONG)
    assert table is not None
    assert table.note == "No run of gossip with more than one rank completed."
    assert tables.comparison(findings(noisy(repeats=1)), STRONG) is None


def test_without_a_target_the_whole_training_has_its_cost() -> None:
    runs = [a_run(STRONG, ranks, seconds=3.6 / ranks, nodes=ranks, gpus=2 * ranks, cores=8 * ranks) for ranks in (1, 2)]
    found = findings(runs)  # 20 steps an epoch, 2000 in all
    (costs,) = (table for table in tables.of_mode(found, STRONG) if table.title == "What training costs")
    assert costs.head[2:] == ("an epoch", "its node time", "whole training", "node time", "core time", "GPU time")
    assert costs.rows == (
        ("1", "1", "72.0 s", "0.0200 node-hours", "2.00 hours", "2.00 node-hours", "16.0 core-hours", "4.00 GPU-hours"),
        ("2", "2", "36.0 s", "0.0200 node-hours", "1.00 hours", "2.00 node-hours", "16.0 core-hours", "4.00 GPU-hours"),
    )
    assert "2,000 steps takes about 60 minutes and costs 2.00 node-hours." in paragraph(found)


def test_a_target_that_was_not_reached() -> None:
    found = findings(noisy(repeats=1), target="test_accuracy=0.99")
    assert "None of these runs reached the target, test_accuracy=0.99." in paragraph(found)
    assert cells(found, WEAK)["to test_accuracy=0.99"] == "not reached"


def test_the_paragraph_names_the_device_and_forecasts_at_most_16_times_the_measured_size() -> None:
    runs = [a_run(WEAK, ranks, seconds=1.0, device="NVIDIA H100") for ranks in (2, 4, 8)]
    found = findings(runs, forecasts=forecasts(runs, 65536))
    assert found.forecasts[0].forecast.pays_up_to == 65536
    text = paragraph(found)
    assert "NVIDIA H100" in text
    assert "For weak scaling to 64 nodes, a trend fitted to these runs forecasts an efficiency of 100% (" in text
    assert text.count("forecasts") == 1


def test_a_forecast_stands_beside_what_was_measured() -> None:
    runs = [a_run(WEAK, ranks, seconds=seconds) for ranks, seconds in ((1, 8.0), (2, 9.0))]
    table = tables.forecast(findings(runs, forecasts=forecasts(runs)).forecasts[0])
    rows = [dict(zip(table.head, row, strict=True)) for row in table.rows[1:3]]
    assert [(row["method"], row["step"].split()[0]) for row in rows] == [("measured", "9.00"), ("trend", "10.0")]


def test_where_nothing_completed_nothing_is_said() -> None:
    found = findings([failed(run, "no") for run in noisy(repeats=1)], environment={})
    assert answer(found) == ["No run completed, so there is no answer yet. The errors are listed below."]
    assert paragraph(found).endswith("completed, so its scaling is unknown.")
    assert key_numbers(found) == []


def test_nodes_of_one_machine_are_not_passed_off_as_a_cluster() -> None:
    for boots in ("aa", "ab"):
        found = findings(noisy(repeats=1), environment={"nodes": [{"boot": boot} for boot in boots]})
        assert ("containers on the same machine" in paragraph(found)) == (boots == "aa")


def column(table: tables.Table, name: str) -> list[str]:
    return [row[table.head.index(name)] for row in table.rows]


def test_rates_follow_from_the_step_that_is_shown() -> None:
    own_rates = {"samples_per_second": 50.0, "model_flops_per_second": 50e9}  # with the slow first steps
    found = findings([a_run(WEAK, ranks, seconds=ranks, **own_rates) for ranks in (1, 2)])
    assert "the throughput is 64.0 samples per second" in paragraph(found)
    assert cells(found, WEAK)["samples/s"] == key_numbers(found)[1].value == "64.0"
    assert cells(found, WEAK)["model FLOP/s"] == "64.0 GFLOP/s"
    files = dict(form_files(found))
    assert "samples per second,64.0," in files["jobs.csv"]
    assert next(csv.DictReader(files["scaling-weak.csv"].splitlines()))["samples_per_second"] == "64.0"


@pytest.mark.parametrize("mode", Scaling)
@pytest.mark.parametrize("repeats", [2, 5])
def test_measured_and_forecast_sizes_have_one_baseline(mode: Scaling, repeats: int) -> None:
    runs = noisy([mode], repeats=repeats)  # one rank is half a node
    found = findings(runs, forecasts=forecasts(runs))
    form, measured = form_tables(found)[f"scaling-{mode.value}"], tables.of_mode(found, mode)[0]
    predicted = tables.forecast(found.forecasts[0])
    assert column(form, "efficiency") == column(measured, "efficiency")[1:] == column(predicted, "efficiency")[:3]
    assert column(form, "speed-up") == [cell.split()[0] for cell in column(measured, "speed-up")[1:]]
    base, *_, last = found.forecasts[0].forecast.points
    rates = [point.batch_size / point.seconds.value / point.ranks for point in (base, last)]
    assert last.efficiency.value == pytest.approx(rates[1] / rates[0])
    assert "relative to one node." in paragraph(found)


def test_rows_and_columns_without_a_known_cell_are_left_out() -> None:
    runs = [replace(run, batch_size=0, bytes_sent=None) for run in noisy([STRONG], variants=FOUR, repeats=1)]
    found = findings(runs, forecasts=forecasts(runs), environment={"python": "3.11", "git": None})
    shown = [*form_tables(found).values(), *tables.of_mode(found, STRONG), tables.comparison(found, STRONG)]
    assert tables.UNKNOWN not in str([*shown, tables.environment(found), tables.forecast(found.forecasts[0])])
    partly = findings([a_run(STRONG, 1, peak_rss_bytes=None), a_run(STRONG, 2, peak_rss_bytes=10**9)])
    assert column(tables.of_mode(partly, STRONG)[0], "memory per rank") == [tables.UNKNOWN, "1 GB"]


@pytest.mark.parametrize(
    ("seconds", "expected"),
    [
        ({1: (1, 1), 2: (0.98, 1.35)}, "more nodes bring little or no gain"),  # 37% to 51%
        ({1: (1, 1), 2: (0.7, 0.9)}, "the times vary between runs, so the efficiency on 2 nodes may be from 56%"),
        ({1: (1,), 4: (0.424,)}, "faster on 4 nodes, the largest size that was measured, but at an efficiency below"),
        ({1: (1,), 2: (0.6,), 4: (0.424,)}, "efficient up to 2 nodes. It is faster on 4 nodes"),
    ],
)
def test_the_answer_agrees_with_the_efficiency(seconds: dict[int, tuple[float, ...]], expected: str) -> None:
    assert answer(on_nodes(seconds))[0].startswith(f"Strong scaling: {expected}")


@pytest.mark.parametrize(("mode", "batches"), [(STRONG, (64, 64, 128)), (WEAK, (64, 128, 192))])
def test_a_batch_that_changes_is_shown(mode: Scaling, batches: tuple[int, ...]) -> None:
    found = findings([a_run(mode, ranks, batch_size=batch) for ranks, batch in zip((2, 4, 8), batches, strict=True)])
    table = form_tables(found)[f"scaling-{mode.value}"]
    assert column(table, "global batch") == [*map(str, batches)]
    for text in (paragraph(found), table.note):
        assert f"global batches from 64 to {batches[-1]} samples" in text


def test_a_forecast_from_one_node_says_what_it_assumes_of_the_network() -> None:
    runs = [a_run(WEAK, ranks) for ranks in (1, 2)]
    (trend,) = forecasts(runs)[""]
    assert "assuming that the network adds no time" in paragraph(findings(runs, forecasts={"": (trend,)}))
    modelled = replace(trend, points=tuple(point._replace(method=Method.COST_MODEL) for point in trend.points))
    assert "assuming the link hdr200 between nodes" in paragraph(findings(runs, forecasts={"": (modelled,)}))


def test_a_request_replaces_the_plan_of_the_paragraph() -> None:
    assert "plan to" in paragraph(findings(noisy(repeats=1)))
    assert "plan to" not in paragraph(findings(noisy(repeats=1), request=RequestedHours("", "", ())))


def test_a_script_shows_only_the_parts_that_were_timed() -> None:
    runs = [a_run(WEAK, ranks, optimizer=0.0, other=0.0) for ranks in (1, 2)]
    found = findings(runs, own_communication="gloo")
    (parts,) = (table for table in tables.of_mode(found, WEAK) if "compute" in table.head)
    assert parts.head == ("ranks", "compute", "data", "communication", "waiting")
    assert "Only whole steps" not in " ".join(caveats(found))
