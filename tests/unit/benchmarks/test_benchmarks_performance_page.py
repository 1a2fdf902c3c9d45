"""README and the manual agree with the results of the benchmarks, and say who is ahead."""

import json
import re
import runpy

import numpy as np
import pytest

from benchmarks.campaign.parts import PARTS
from benchmarks.harness.machine import ROOT, simd
from benchmarks.harness.samples import Sample, append_samples
from benchmarks.harness.verdict import verdict
from scripts.tally import Kind, rows_of, tally

SCRIPT = runpy.run_path(str(ROOT / "scripts" / "make_performance.py"))
PAGES = {path.name: path.read_text() for path in SCRIPT["PAGES"]}
TIMES = "\N{MULTIPLICATION SIGN}"


@pytest.mark.parametrize("name", PAGES)
def test_the_page_is_current(name):
    assert SCRIPT["filled"](PAGES[name]) == PAGES[name], "run make docs"


@pytest.mark.parametrize(
    ("processor", "flags", "shown", "has_onednn"),
    [
        ("AMD EPYC", "flags\t: sse avx2 vaes", "AMD EPYC (AVX2)", False),
        ("AMD EPYC", "flags\t: sse avx2 avx512f", "AMD EPYC (AVX-512)", True),
        ("Intel(R) Xeon(R) Processor", "flags\t: avx2 avx512f", "Intel Xeon (AVX-512)", False),
        ("aarch64", "Features\t: fp asimd sve", "aarch64 (SVE)", False),
    ],
)
def test_the_page_says_if_the_processor_got_no_onednn(processor, flags, shown, has_onednn, tmp_path, monkeypatch):
    (tmp_path / "cpuinfo").write_text(f"processor\t: 0\n{flags}\n")
    facts = {"CPU": processor, "SIMD": simd(tmp_path / "cpuinfo"), "git": "abc", "cores": 2, "torch": "2", "MPI": "5"}
    monkeypatch.setitem(SCRIPT["machine"].__globals__, "read_environment", lambda _: facts)
    text = SCRIPT["machine"]()
    assert f"2 cores of an {shown}," in text
    assert ("neither hpctrain nor the baselines use" not in text) == has_onednn


def test_every_table_and_every_part_of_the_campaign_is_shown():
    assert {block[2] for page in PAGES.values() for block in SCRIPT["BLOCK"].finditer(page)} == {*SCRIPT["TABLES"]}
    commands = [f"`python -m benchmarks.{part.command}`" for part in PARTS if part.benchmark != "reproduce"]
    assert [command for command in commands if command not in PAGES["performance.md"]] == []


def pair_of(tmp_path, ours, theirs=None, kind=Kind.TOOL, **options):
    peers = {"slow": [9] * len(ours), "ddp": theirs or [2] * len(ours)}
    for name, values in {"hpctrain": ours, **peers}.items():
        append_samples(tmp_path / "result.jsonl", [Sample({"ranks": 2}, name, *pair) for pair in enumerate(values)])
    return SCRIPT["Pair"](str(tmp_path / "result"), "{ranks}", ["slow", "ddp"], kind, **options)


@pytest.mark.parametrize(
    ("ours", "expected"),
    [
        ([1] * 5, f"2.00{TIMES} faster (5 of 5)"),
        ([3] * 5, f"**1.50{TIMES} slower** (5 of 5)"),
        ([1] * 4, f"too few repeats (2.00{TIMES} faster, 4 of 4)"),
        ([1] * 6 + [3], f"within noise (2.00{TIMES} faster, 6 of 7)"),
        ([3] * 6 + [1], f"within noise (1.50{TIMES} slower, 6 of 7)"),
        ([1] * 7 + [3], f"2.00{TIMES} faster (7 of 8)"),
        ([2] * 9, f"within noise (1.00{TIMES} slower, 0 of 9)"),
    ],
)
def test_the_verdict_follows_from_the_best_peer(tmp_path, ours, expected):
    [line] = pair_of(tmp_path, ours).lines()
    assert line[2:] == ["DDP: 2000 ms", "tool", expected]


def test_a_drift_of_the_machine_is_no_win(tmp_path):
    """Our median is far below theirs, although we lose four turns of five."""
    [line] = pair_of(tmp_path, [1.1, 1.1, 1.1, 3.3, 3.3], theirs=[1, 1, 3, 3, 3]).lines()
    assert line[-1] == f"within noise (1.10{TIMES} slower, 4 of 5)"


@pytest.mark.parametrize("num_turns", [5, 7, 8, 11, 30])
def test_equal_programs_rarely_get_a_verdict(num_turns):
    ratios = np.random.default_rng(0).lognormal(sigma=0.2, size=(2000, num_turns))
    verdicts = [said for turns in ratios.tolist() if not (said := verdict(turns)).startswith("within noise")]
    assert 0 < len(verdicts) < 0.12 * len(ratios)


def test_memory_is_larger_and_not_slower(tmp_path):
    [line] = pair_of(tmp_path, [3] * 5, unit="MiB").lines()
    assert line[-1] == f"**1.50{TIMES} larger** (5 of 5)"


@pytest.mark.parametrize(("commit", "is_marked"), [("old", True), ("new", False)])
def test_a_weaker_peer_is_marked_until_it_is_measured_again(tmp_path, monkeypatch, commit, is_marked):
    (tmp_path / "result.jsonl").write_text(json.dumps({"environment": {"git": commit}}) + "\n")
    pair = pair_of(tmp_path, [1] * 5)
    monkeypatch.setitem(SCRIPT["WITH_WEAKER_PEER"], (pair.result, "old"), "It was not fused.")
    table = SCRIPT["table"]([pair])
    assert ("DDP†" in table) == is_marked
    assert ("It was not fused." in table) == is_marked


def test_a_row_without_samples_is_refused(tmp_path):
    with pytest.raises(SystemExit, match="has no samples"):
        next(pair_of(tmp_path, [1, 1, 1], only={"ranks": [4]}).lines())


def test_the_tally_counts_every_verdict_and_shows_the_largest_losses():
    verdicts = [
        verdict(ratios) for ratios in ([0.5] * 5, [9] * 3, [9, 9, 9, 9, 0.5], [2] * 5, [12] * 5, [3] * 5, [4] * 5)
    ]
    rows = [f"| job {number} | 2 s (1-3) | DDP: 1 s | tool | {said} |" for number, said in enumerate(verdicts)]
    text = tally("\n".join(["## Steps", "| case | hpctrain | baseline | kind | verdict |", *rows]))
    assert "has 7 comparisons with tools" in text
    assert "**wins 1 and loses 4**; 2 show no significant difference" in text
    assert re.findall(r"Steps: job (\d)", text) == ["4", "6", "5"]


def test_the_tally_counts_bounds_apart_whether_they_are_won_or_lost(tmp_path):
    pairs = []
    for number, (ours, kind) in enumerate([(1, Kind.TOOL), (3, Kind.TOOL), (1, Kind.BOUND), (50, Kind.BOUND)]):
        (tmp_path / str(number)).mkdir()
        pairs.append(pair_of(tmp_path / str(number), [ours] * 5, kind=kind))
    table = SCRIPT["table"](pairs)
    assert [row.kind.value for row in rows_of(table)] == ["tool", "tool", "bound", "bound"]
    text = tally(table)
    assert "has 2 comparisons with tools" in text
    assert "**wins 1 and loses 1**; 0 show no significant difference. Another 2, with [baselines" in text
    assert re.findall(rf"([\d.]+){TIMES} slower", text) == ["1.50"]


def test_a_row_cannot_leave_out_its_kind():
    with pytest.raises(TypeError, match="kind"):
        SCRIPT["Pair"]("step_time/result", "{model}", ["ddp"])
    with pytest.raises(ValueError, match="not a valid Kind"):
        tally(f"| job | 2 s | DDP: 1 s | other | {verdict([2] * 5)} |")


def test_only_baselines_that_do_less_work_are_bounds():
    """A new bound takes a row out of the tally, so it must be named here too."""
    rows = rows_of(PAGES["performance.md"])
    assert {row.baseline.partition(": ")[0] for row in rows if row.kind is Kind.BOUND} == {
        "barriers only",
        "2 threads",
        "DataLoader, statistics given",
        "1,000 time steps",
        "imports only",
        "unencrypted",
        "the built-in model",
    }


def test_the_tally_misses_no_row_of_the_page():
    page = PAGES["performance.md"]
    assert len([*rows_of(page)]) == len(re.findall(r"\d+ of \d+\) \|$", page, re.MULTILINE)) > 50
