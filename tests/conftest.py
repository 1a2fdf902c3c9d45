"""What all tests share."""

from __future__ import annotations

import gc
from collections.abc import Generator
from pathlib import Path

import pytest
from hypothesis import settings

# A busy machine must not fail a test: how long something takes is a question for benchmarks/.
settings.register_profile("hpctrain", deadline=None)
settings.register_profile("few", deadline=None, max_examples=10)  # in `make test`; `make test-all` tries 100
settings.load_profile("hpctrain")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep what is imported and collected out of garbage collection: torch alone is a sixth of a second each time."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Of a test that is marked `one_quick_case`, all cases but the last are slow."""
    seen = set()
    for item in reversed(items):
        if item.get_closest_marker("one_quick_case") and not item.get_closest_marker("slow"):
            test = item.nodeid.partition("[")[0]
            if test in seen:
                item.add_marker(pytest.mark.slow)
            seen.add(test)


@pytest.fixture(scope="session")
def repository() -> Path:
    """The root of the repository."""
    return Path(__file__).parents[1]
