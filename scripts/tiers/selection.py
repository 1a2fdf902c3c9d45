"""A plugin of pytest: it adds the stories to the quick tests."""

from __future__ import annotations

import pytest

from scripts.tiers.features import TESTS, all_stories


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--quick-and-stories", action="store_true", help="of the slow tests, run only the stories")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not config.getoption("--quick-and-stories"):
        return
    stories = set(all_stories())
    unwanted = dict.fromkeys(item for item in items if item.get_closest_marker("slow") and not _names(item) & stories)
    items[:] = [item for item in items if item not in unwanted]
    config.hook.pytest_deselected(items=[*unwanted])


def _names(item: pytest.Item) -> set[str]:
    """Of a system test, as the table of features has them: with and without its parameters."""
    file = item.path.relative_to(TESTS / "system").as_posix()
    return {f"{file}::{item.name}", f"{file}::{item.name.partition('[')[0]}"}
