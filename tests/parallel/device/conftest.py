"""Tests of the path for GPUs. They run twice: on CPU tensors over real Gloo, and on the emulator with its NCCL.

    PYTHONPATH=tests/without_gpu mpirun -n 2 python -m pytest -p cuda_emulator tests/parallel/device --ranks 2

Without `-p cuda_emulator`, tests that are marked `emulated` are left out.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from types import ModuleType
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    import torch

    from hpctrain import Group
    from hpctrain.launch.world import World


@pytest.fixture(scope="session")
def device(world: World) -> torch.device:
    """The GPU of this rank, which is current, or the CPU."""
    import torch

    return world.group.device if "cuda_emulator" in sys.modules else torch.device("cpu")


@pytest.fixture(scope="module")
def group(world: World, device: torch.device) -> Iterator[Group]:
    """All ranks of the world, with a transport for tensors on `device`."""
    from hpctrain import Group

    ranks = Group(world.comm.split(0, world.group.rank), device_path="gloo" if device.type == "cpu" else "auto")
    yield ranks
    ranks.close()


@pytest.fixture
def emulator() -> ModuleType:
    """`cuda_emulator`, for tests that are marked `emulated`."""
    return sys.modules["cuda_emulator"]
