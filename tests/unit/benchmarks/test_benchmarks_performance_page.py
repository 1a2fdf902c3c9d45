"""docs/performance.md agrees with the results of the benchmarks, and README with that page."""

import re
import runpy

import pytest

from benchmarks.harness.machine import ROOT
from benchmarks.harness.samples import Sample, append_samples

SCRIPT = runpy.run_path(str(ROOT / "scripts" / "make_performance.py"))
PAGE = SCRIPT["PAGE"].read_text()
NUMBER = re.compile(r"(?<![\w.])\d+(?:\.\d+)?")


def test_the_page_is_current():
    assert SCRIPT["filled"](PAGE) == PAGE, "run make docs"
    assert [block[2] for block in SCRIPT["BLOCK"].finditer(PAGE)] == [*SCRIPT["TABLES"]]


@pytest.mark.parametrize(
    ("ours", "ratio", "loser"),
    [([1, 1, 1], "0.50", "DDP"), ([3, 3, 3], "1.50", "**hpctrain**"), ([1, 2.2, 3], "1.10", "neither")],
)
def test_the_loser_follows_from_the_best_peer(tmp_path, ours, ratio, loser):
    for name, values in {"ours": ours, "slow": [9, 9, 9], "ddp": [2, 2, 2]}.items():
        append_samples(tmp_path / "result.jsonl", [Sample({"ranks": 2}, name, *pair) for pair in enumerate(values)])
    [line] = SCRIPT["Pair"](str(tmp_path / "result"), "{ranks}", "ours", ["slow", "ddp"]).lines(is_option=False)
    assert line[2:] == ["DDP: 2000 ms", ratio, loser]


def test_the_figures_of_readme_stand_in_the_sections_that_they_link_to():
    sections = {text.partition("\n")[0].lower().replace(" ", "-"): text for text in PAGE.split("\n## ")}
    headlines = (ROOT / "README.md").read_text().partition("\n## Performance\n")[2].partition("\n## ")[0]
    assert NUMBER.search(headlines)
    for claim in re.split(r"\n(?=[-|\n])", headlines):
        linked = "".join(sections[anchor] for anchor in re.findall(r"performance\.md#([\w-]+)", claim))
        assert {*NUMBER.findall(claim)} <= {*NUMBER.findall(linked or sections["#-performance"])}, claim
