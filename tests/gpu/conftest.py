"""Tests that need an NVIDIA GPU, each skipped with its reason where there is none. `make test-gpu` runs them.

`make test-features` runs them on the stand-in for CuPy and the emulator, except those of CUDA's driver and CuPy itself.
Those of the CuPy engine run on the real wheel, on the host.
Those that are marked `slow` run there in `make test-all PART=emulated`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest
from gpu_ranks import GpuRanks, num_gpus
from libraries import LIBRARIES, ON_STAND_IN, is_emulated

import hpctrain


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--without-pool", action="store_true", help="give each array of CuPy an allocation of its own")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("--without-pool", False):  # inside the pool, a memory checker cannot see where an array ends
        import cupy

        cupy.cuda.set_allocator(None)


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


@pytest.fixture(scope="session")
def ranks_of(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[int, str], GpuRanks]]:
    """`ranks_of(size, path)`: all tests get the same ranks, which share GPUs if there are too few."""
    usable("torch")
    known: dict[tuple[int, str], GpuRanks] = {}
    folder = tmp_path_factory.mktemp("ranks")
    yield lambda size, path: known.setdefault((size, path), GpuRanks(size, folder, path))
    for ranks in known.values():
        ranks.end()


@pytest.fixture(scope="session")
def gpus(ranks_of: Callable[[int, str], GpuRanks]) -> GpuRanks:
    """One, two or four ranks, each with a GPU of its own. These numbers divide the batches and the meshes."""
    available = num_gpus()
    sizes = (1, 2) if is_emulated() else (1, 2, 4)
    return ranks_of(max(size for size in sizes if size <= available), "nccl")


@pytest.fixture(params=["nccl", "staged"])
def path(request: pytest.FixtureRequest) -> str:
    """NCCL, and the path through the host, one after the other."""
    usable("torch")
    return request.param


@pytest.fixture
def two_or_more_ranks(gpus: GpuRanks, ranks_of: Callable[[int, str], GpuRanks], path: str) -> GpuRanks:
    """On each path."""
    return ranks_of(max(gpus.size, 2), path)


@pytest.fixture(scope="session")
def tuning_packages() -> None:
    """Skips a test without the packages for pretrained models."""
    for package in ("transformers", "peft", "pyarrow"):
        pytest.importorskip(package, reason=f"{package} is not installed: it is in the extra `pretrained`")


@pytest.fixture
def bfloat16(torch_library: Any) -> None:
    """Skips a test on GPUs older than the A100."""
    if not torch_library.torch.cuda.is_bf16_supported(including_emulation=False):
        pytest.skip("this GPU has no bfloat16")


def usable(name: str) -> Any:
    try:
        return LIBRARIES[name]()
    except ImportError as error:
        pytest.skip(f"no GPU for {name} here: {error}")
