"""Tests that need an NVIDIA GPU, each skipped with its reason where there is none. `make test-gpu` runs them.

`make test-features` runs them on the stand-in for CuPy and the emulator, except those of CUDA's driver and CuPy itself.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
from libraries import LIBRARIES, ON_STAND_IN

import hpctrain


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leave out, on the stand-in, what only a GPU can show."""
    if ON_STAND_IN:
        left_out = [item for item in items if item.get_closest_marker("no_stand_in")]
        items[:] = [item for item in items if item not in left_out]
        config.hook.pytest_deselected(items=left_out)
        for item in items:
            launches = item.path.name == "test_gpu_ranks.py" or "torch_rank" in item.name
            if launches and "cupy" not in item.name:
                item.add_marker(pytest.mark.slow)  # each rank takes seconds to import torch


@pytest.fixture(params=LIBRARIES)
def library(request: pytest.FixtureRequest) -> Any:
    """torch and CuPy, one after the other."""
    return usable(request.param)


@pytest.fixture
def torch_library() -> Any:
    """torch alone."""
    return usable("torch")


@pytest.fixture
def cupy_library() -> Any:
    """CuPy alone."""
    return usable("cupy")


@pytest.fixture
def group() -> Iterator[hpctrain.Group]:
    """This process alone. A new one: the stand-in for CuPy does not see memory that the emulator has pinned."""
    with closing(hpctrain.init().split(0)) as alone:
        yield alone


def usable(name: str) -> Any:
    try:
        return LIBRARIES[name]()
    except ImportError as error:
        pytest.skip(f"no GPU for {name} here: {error}")
