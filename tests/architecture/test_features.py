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
from scripts.tiers.features import CORE, FEATURES, all_files, all_stories, files_of

EVERYTHING = {"core": CORE, **FEATURES}
COLLECT = """
import json, pathlib, sys, pytest

class Names:
    def pytest_collection_finish(self, session):
        pathlib.Path(sys.argv[1]).write_text(json.dumps([item.nodeid for item in session.items]))

sys.exit(pytest.main(["--collect-only", "-qq", "tests/system"], [Names()]))
"""


@pytest.fixture(scope="module")
def names(repository: Path, tmp_path_factory: pytest.TempPathFactory) -> set[str]:
    """Of all system tests, below tests/system/."""
    answer = tmp_path_factory.mktemp("collected") / "tests.json"
    subprocess.run([sys.executable, "-c", COLLECT, answer], cwd=repository, check=True)
    return {name.removeprefix("tests/system/") for name in json.loads(answer.read_text())}


def test_every_test_file_belongs_to_the_core_or_a_feature() -> None:
    owned = {file for feature in EVERYTHING.values() for file in files_of(feature)}
    assert set(all_files()) - owned == set(), "add a pattern to scripts/tiers/features.py"


def test_every_pattern_matches_a_file() -> None:
    files = all_files()
    patterns = {pattern for feature in EVERYTHING.values() for pattern in feature.patterns.split()}
    assert {pattern for pattern in patterns if not any(fnmatch(file, pattern) for file in files)} == set()


def test_every_feature_has_a_story_and_every_story_exists(names: set[str]) -> None:
    assert [name for name, feature in EVERYTHING.items() if not feature.stories] == []
    tests = names | {name.partition("[")[0] for name in names}
    assert set(all_stories()) - tests == set()


def test_every_command_belongs_to_a_feature(capsys: pytest.CaptureFixture[str]) -> None:
    main(["--help"])
    commands = re.findall(r"^  (\w+)  ", capsys.readouterr().out, re.MULTILINE)
    assert sorted(commands) == sorted(name for feature in EVERYTHING.values() for name in feature.commands.split())
