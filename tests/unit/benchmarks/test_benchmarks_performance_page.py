"""README and the manual agree with the results of the benchmarks, and say who is ahead."""

import re
import runpy

import pytest

from benchmarks.campaign.parts import PARTS
from benchmarks.harness.machine import ROOT
from benchmarks.harness.samples import Sample, append_samples

SCRIPT = runpy.run_path(str(ROOT / "scripts" / "make_performance.py"))
PAGES = {path.name: path.read_text() for path in SCRIPT["PAGES"]}
NUMBER = re.compile(r"(?<![\w.])\d+(?:\.\d+)?")
TIMES = "\N{MULTIPLICATION SIGN}"


@pytest.mark.parametrize("name", PAGES)
def test_the_page_is_current(name):
    assert SCRIPT["filled"](PAGES[name]) == PAGES[name], "run make docs"


def test_every_table_and_every_part_of_the_campaign_is_shown():
    assert {block[2] for page in PAGES.values() for block in SCRIPT["BLOCK"].finditer(page)} == {*SCRIPT["TABLES"]}
    commands = [f"`python -m benchmarks.{part.command}`" for part in PARTS if part.benchmark != "reproduce"]
    assert [command for command in commands if command not in PAGES["performance.md"]] == []


def pair_of(tmp_path, ours, **options):
    for name, values in {"hpctrain": ours, "slow": [9, 9, 9], "ddp": [2, 2, 2]}.items():
        append_samples(tmp_path / "result.jsonl", [Sample({"ranks": 2}, name, *pair) for pair in enumerate(values)])
    return SCRIPT["Pair"](str(tmp_path / "result"), "{ranks}", ["slow", "ddp"], **options)


@pytest.mark.parametrize(
    ("ours", "verdict"),
    [
        ([1, 1, 1], f"2.00{TIMES} faster"),
        ([3, 3, 3], f"**1.50{TIMES} slower**"),
        ([1, 2.2, 3], f"within noise (1.10{TIMES} slower)"),
        ([1, 1.6, 3], f"within noise (1.25{TIMES} faster)"),
    ],
)
def test_the_verdict_follows_from_the_best_peer(tmp_path, ours, verdict):
    [line] = pair_of(tmp_path, ours).lines()
    assert line[2:] == ["DDP: 2000 ms", verdict]


def test_a_drift_of_the_machine_is_no_win(tmp_path):
    for name, values in {"hpctrain": [1.1, 1.1, 1.1, 3.3, 3.3], "ddp": [1, 1, 3, 3, 3]}.items():
        append_samples(tmp_path / "result.jsonl", [Sample({}, name, *pair) for pair in enumerate(values)])
    [line] = SCRIPT["Pair"](str(tmp_path / "result"), "", ["ddp"]).lines()
    assert line[3] == f"within noise (2.73{TIMES} faster)"


def test_memory_is_larger_and_not_slower(tmp_path):
    [line] = pair_of(tmp_path, [3, 3, 3], unit="MiB").lines()
    assert line[3] == f"**1.50{TIMES} larger**"


def test_a_row_without_samples_is_refused(tmp_path):
    with pytest.raises(SystemExit, match="has no samples"):
        next(pair_of(tmp_path, [1, 1, 1], only={"ranks": [4]}).lines())


def test_the_figures_of_readme_stand_in_the_sections_that_they_link_to():
    sections = PAGES["performance.md"].split("\n## ")
    by_anchor = {text.partition("\n")[0].lower().replace(" ", "-"): text for text in sections}
    rows = re.findall(r"^\| \[.*\]\(docs/performance\.md#([\w-]+)\)(.*)$", PAGES["README.md"], re.MULTILINE)
    assert rows
    for anchor, figures in rows:
        assert {*NUMBER.findall(figures)} <= {*NUMBER.findall(by_anchor[anchor])}, figures
