"""A plugin of pytest: it chooses the slow tests of a tier. Those in tests/parallel have support/worlds.py instead."""

from __future__ import annotations

from collections import defaultdict
from zlib import crc32

import pytest

from scripts.tiers.features import all_stories


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--quick-and-stories", action="store_true", help="of the slow tests, run only the stories")
    parser.addoption("--third-of-slow", action="store_true", help="also run a third of the cases of each slow test")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not (config.getoption("--quick-and-stories") or config.getoption("--third-of-slow")):
        return
    stories = {f"tests/system/{story}" for story in all_stories()}
    slow = [item for item in items if item.get_closest_marker("slow") and not {_case(item), _test(item)} & stories]
    unwanted = set(slow)
    if config.getoption("--third-of-slow"):
        unwanted -= _third(slow)
    config.hook.pytest_deselected(items=[item for item in items if item in unwanted])
    items[:] = [item for item in items if item not in unwanted]


def _third(items: list[pytest.Item]) -> set[pytest.Item]:
    """At least one case of each test. The names decide, so that all workers agree."""
    by_test = defaultdict(list)
    for item in sorted(items, key=lambda item: crc32(item.name.encode())):
        by_test[_test(item)].append(item)
    chosen = {item for cases in by_test.values() for item in cases[::3]}
    return chosen | {item for item in items if item.get_closest_marker("every_case")}


def _case(item: pytest.Item) -> str:
    """Its name with the parameters, but without the group that pytest-xdist adds."""
    return f"{item.nodeid.partition('::')[0]}::{item.name}"


def _test(item: pytest.Item) -> str:
    return _case(item).partition("[")[0]
