"""Published measurements name a clean commit of this history, and the manual names it for each figure."""

import subprocess
from pathlib import Path

import pytest

from benchmarks.campaign.parts import PARTS
from benchmarks.campaign.stamps import fault_of, stamps_of
from benchmarks.harness.result_files import KEPT, read_environment
from scripts.make_performance import measured_on

ROOT = Path(__file__).parents[2]
OF_CAMPAIGN = [path for part in PARTS for path in part.paths]
WITH_OWN_COMMIT = ("choice/result-calibration",)  # constants of the package are fitted to it
RESULTS = sorted(KEPT.glob("*/result*.md"))


def has_whole_history():
    asked = subprocess.run(["git", "rev-parse", "--is-shallow-repository"], cwd=ROOT, capture_output=True, text=True)
    return asked.stdout.strip() == "false"


def test_stamps_are_clean_and_in_the_history():
    if not has_whole_history():
        pytest.skip("needs the whole history: git fetch --unshallow")
    assert all(map(stamps_of, RESULTS))
    stamps = {stamp: page for page in [*RESULTS, *(ROOT / "docs").rglob("*.md")] for stamp in stamps_of(page)}
    assert [f"{page}: {fault}" for stamp, page in stamps.items() if (fault := fault_of(stamp, ROOT))] == []


def test_the_manual_names_the_commit_and_the_machine_of_every_figure():
    page = (ROOT / "docs/performance.md").read_text(encoding="utf-8")
    reproduced = (ROOT / "docs/reproduced.md").read_text(encoding="utf-8")
    for part in PARTS:
        for path in part.paths:
            facts = read_environment(KEPT / f"{path}.jsonl")
            assert set(stamps_of(KEPT / f"{path}.md")) == {facts["git"]}
            place = measured_on(path)
            assert f"`{facts['git']}`" in place
            if part.benchmark == "reproduce":
                assert place in reproduced, "run make docs"
            elif f"otherwise, it was measured at {place}." not in page:
                assert f"{part.command}`; measured at {place}" in page, "run make docs, or make campaign"


def test_no_result_is_kept_that_the_campaign_does_not_renew():
    kept = {page.relative_to(KEPT).with_suffix("").as_posix() for page in RESULTS}
    assert kept == {*OF_CAMPAIGN, *WITH_OWN_COMMIT}
