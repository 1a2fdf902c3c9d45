"""A plugin of pytest: it adds the stories to the quick tests, and can leave out the unit tests of `make test`."""

from __future__ import annotations

import pytest

from scripts.tiers.features import CORE, TESTS, all_stories, files_of


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--quick-and-stories", action="store_true", help="of the slow tests, run only the stories")
    parser.addoption("--after-core", action="store_true", help="leave out the unit tests that `make test` runs")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    left_out = []
    if config.getoption("--quick-and-stories"):
        stories = set(all_stories())
        left_out += [item for item in items if item.get_closest_marker("slow") and not _names(item) & stories]
    if config.getoption("--after-core"):
        of_core = {TESTS / file for file in files_of(CORE)}
        left_out += [item for item in items if item.path in of_core and not item.get_closest_marker("outside_core")]
    unwanted = dict.fromkeys(left_out)
    items[:] = [item for item in items if item not in unwanted]
    config.hook.pytest_deselected(items=[*unwanted])


def _names(item: pytest.Item) -> set[str]:
    """Of a system test, as the table of features has them: with and without its parameters."""
    file = item.path.relative_to(TESTS / "system").as_posix()
    return {f"{file}::{item.name}", f"{file}::{item.name.partition('[')[0]}"}
