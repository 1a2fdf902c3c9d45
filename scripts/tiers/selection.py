"""A plugin of pytest for `make test-features`: it adds the stories, and can leave out what `make test` has run."""

from __future__ import annotations

from functools import cache
from pathlib import Path

import pytest

from scripts.tiers.features import CORE, TESTS, all_stories, files_of


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--quick-and-stories", action="store_true", help="of the slow tests, run only the stories")
    parser.addoption("--after-core", action="store_true", help="leave out what `make test` runs")
    parser.addoption("--only-older-torch", action="store_true", help="run only tests with emulated GPUs or TorchScript")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    left_out = []
    if config.getoption("--quick-and-stories"):
        stories = set(all_stories())
        left_out += [item for item in items if item.get_closest_marker("slow") and not _names(item) & stories]
    if config.getoption("--after-core"):
        left_out += [item for item in items if _runs_in_core(item)]
    if config.getoption("--only-older-torch"):
        left_out += [item for item in items if not _needs_older_torch(item)]
    unwanted = dict.fromkeys(left_out)
    items[:] = [item for item in items if item not in unwanted]
    config.hook.pytest_deselected(items=[*unwanted])


def belongs_to_core(item: pytest.Item) -> bool:
    """Whether a unit or parallel test is among those from which `make test` chooses."""
    marks = {mark.name for mark in item.iter_markers()}
    return item.path in _core_paths() and not marks & {"gpu", "slow", "outside_core"}


def _runs_in_core(item: pytest.Item) -> bool:
    """tests/parallel/conftest.py decides on its own tests, because it knows their worlds."""
    if item.path.is_relative_to(TESTS / "system"):
        return bool(_names(item) & {*CORE.stories})
    return item.path.is_relative_to(TESTS / "unit") and belongs_to_core(item)


def _needs_older_torch(item: pytest.Item) -> bool:
    return "emulated_gpus" in getattr(item, "fixturenames", ()) or bool(item.get_closest_marker("torchscript"))


def _names(item: pytest.Item) -> set[str]:
    """Of a system test, as the table of features has them: with and without its parameters."""
    file = item.path.relative_to(TESTS / "system").as_posix()
    return {f"{file}::{item.name}", f"{file}::{item.name.partition('[')[0]}"}


@cache
def _core_paths() -> set[Path]:
    return {TESTS / file for file in files_of(CORE)}
