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
from gpu_ranks import GpuRanks
from libraries import LIBRARIES, ON_STAND_IN, is_emulated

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


@pytest.fixture(scope="session")
def ranks_of_size(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[int], GpuRanks]]:
    """`ranks_of_size(n)`: all tests get the same n ranks."""
    by_size: dict[int, GpuRanks] = {}
    folder = tmp_path_factory.mktemp("ranks")
    yield lambda size: by_size.setdefault(size, GpuRanks(size, folder))
    for ranks in by_size.values():
        ranks.end()


@pytest.fixture(scope="session")
def gpus(ranks_of_size: Callable[[int], GpuRanks]) -> GpuRanks:
    """One, two or four ranks, each with a GPU of its own. These numbers divide the batches and the meshes."""
    num_gpus = usable("torch").torch.cuda.device_count()
    sizes = (1, 2) if is_emulated() else (1, 2, 4)
    return ranks_of_size(max(size for size in sizes if size <= num_gpus))


@pytest.fixture
def several_gpus(gpus: GpuRanks) -> GpuRanks:
    """The same, for a test that shows nothing with one GPU."""
    if gpus.size == 1:
        pytest.skip("needs two GPUs")
    return gpus


@pytest.fixture
def two_or_more_ranks(gpus: GpuRanks, ranks_of_size: Callable[[int], GpuRanks]) -> GpuRanks:
    """The same, or two ranks that share the only GPU, and communicate through the host."""
    return ranks_of_size(max(gpus.size, 2))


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
