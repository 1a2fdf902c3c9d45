"""The table of features fits the tests and the commands, so CI reaches all of them."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from fnmatch import fnmatch
from pathlib import Path

import pytest

from hpctrain.__main__ import main
from scripts.tiers.features import CORE, FEATURES, NOT_IN_CI, all_files, all_stories, files_of

EVERYTHING = {"core": CORE, **FEATURES}
COLLECT = """
import json, pathlib, sys, pytest

class Names:
    def pytest_collection_finish(self, session):
        is_slow = {item.nodeid: bool(item.get_closest_marker("slow")) for item in session.items}
        pathlib.Path(sys.argv[1]).write_text(json.dumps(is_slow))

sys.exit(pytest.main(["--collect-only", "-qq", "tests/system"], [Names()]))
"""


@pytest.fixture(scope="module")
def is_slow(repository: Path, tmp_path_factory: pytest.TempPathFactory) -> dict[str, bool]:
    """For each system test, by its name below tests/system/."""
    answer = tmp_path_factory.mktemp("collected") / "tests.json"
    subprocess.run([sys.executable, "-c", COLLECT, answer], cwd=repository, check=True)
    return {name.removeprefix("tests/system/"): slow for name, slow in json.loads(answer.read_text()).items()}


def test_every_test_file_belongs_to_the_core_or_a_feature() -> None:
    owned = {file for feature in EVERYTHING.values() for file in files_of(feature)}
    assert set(all_files()) - owned == set(), "add a pattern to scripts/tiers/features.py"


def test_every_pattern_matches_a_file() -> None:
    files = all_files()
    patterns = {pattern for feature in EVERYTHING.values() for pattern in feature.patterns.split()}
    assert {pattern for pattern in patterns if not any(fnmatch(file, pattern) for file in files)} == set()


def test_every_feature_has_a_story_and_every_story_exists(is_slow: dict[str, bool]) -> None:
    assert [name for name, feature in EVERYTHING.items() if not feature.stories] == []
    tests = is_slow.keys() | {name.partition("[")[0] for name in is_slow}
    assert set(all_stories()) - tests == set()


def test_every_command_belongs_to_a_feature(capsys: pytest.CaptureFixture[str]) -> None:
    main(["--help"])
    commands = re.findall(r"^  (\w+)  ", capsys.readouterr().out, re.MULTILINE)
    assert sorted(commands) == sorted(name for feature in EVERYTHING.values() for name in feature.commands.split())


def test_every_file_of_system_tests_has_a_test_in_ci_or_a_reason(is_slow: dict[str, bool]) -> None:
    in_ci = [*all_stories(), *(name for name, slow in is_slow.items() if not slow)]
    reached = {name.partition("::")[0] for name in in_ci}
    files = {file.removeprefix("system/") for file in all_files() if file.startswith("system/")}
    assert files - reached - NOT_IN_CI.keys() == set(), "add a story to scripts/tiers/features.py"
    assert NOT_IN_CI.keys() <= files
