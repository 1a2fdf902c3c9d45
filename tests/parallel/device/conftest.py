"""Tests of the path for GPUs. They run on CPU tensors over real Gloo, on the emulator with its NCCL, and on real GPUs.

    PYTHONPATH=tests/without_gpu mpirun -n 2 python -m pytest -p cuda_emulator tests/parallel/device --ranks 2
    mpirun -n 2 scripts/gpu_report/own_host.sh python -m pytest --real-gpu tests/parallel/device --ranks 2

Tests that are marked `on_gpu` are left out on CPUs. Those that are marked `emulated`, or take the fixture `emulator`,
run only on the emulator.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from types import ModuleType
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    import torch

    from hpctrain import Group
    from hpctrain.launch.world import World


@pytest.fixture(scope="session")
def device(world: World, has_gpu: bool) -> torch.device:
    """The GPU of this rank, which is current, or the CPU."""
    import torch

    return world.group.device if has_gpu else torch.device("cpu")


@pytest.fixture(scope="module")
def group(world: World, device: torch.device) -> Iterator[Group]:
    """All ranks of the world, with a transport for tensors on `device`."""
    from hpctrain import Group

    ranks = Group(world.comm.split(0, world.group.rank), device_path="gloo" if device.type == "cpu" else "auto")
    yield ranks
    ranks.close()


@pytest.fixture
def emulator() -> ModuleType:
    """`cuda_emulator`, for tests that run only there."""
    return sys.modules["cuda_emulator"]


@pytest.fixture
def counted() -> Callable[[], AbstractContextManager[Any]]:
    """The emulator's `counted`. On a real GPU it gives None, and a test checks only its results."""
    return getattr(sys.modules.get("cuda_emulator"), "counted", nullcontext)
