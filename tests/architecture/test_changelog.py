"""The changelog is short enough to be read, and has only what users gain or must do."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

MOST_LINES = 150
"""Of one release, or of the changes since the last one."""

OLDER_RELEASES = "Upgrading from a release before"
"""The heading of the section that sums up all older releases, and so may be longer."""


@pytest.fixture
def releases(repository: Path) -> dict[str, str]:
    """The text of each release, by its heading."""
    sections = (repository / "CHANGELOG.md").read_text().split("\n## ")[1:]
    return {section.partition("\n")[0]: section for section in sections}


def test_each_release_is_short(releases: dict[str, str]) -> None:
    for name, text in releases.items():
        length = text.count("\n")
        assert length <= MOST_LINES or name.startswith(OLDER_RELEASES), (
            f"CHANGELOG.md has {length} lines for {name}, at most {MOST_LINES} are allowed. Combine entries, and leave "
            "out what users neither gain nor must do"
        )


def test_each_release_has_each_heading_once(releases: dict[str, str]) -> None:
    """A merge that keeps both sides repeats them."""
    for name, text in releases.items():
        headings = re.findall(r"^###+ (.*)$", text, re.MULTILINE)
        assert len(headings) == len(set(headings)), f"CHANGELOG.md, {name}"


def test_the_newest_release_opens_with_what_users_must_do(releases: dict[str, str]) -> None:
    newest = next(text for name, text in releases.items() if name != "Unreleased")
    assert re.findall(r"^### (.*)$", newest, re.MULTILINE)[0] == "What you must do"
