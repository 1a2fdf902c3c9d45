"""The host memory of saves and resumes of tracked objects, counted in bytes."""

from __future__ import annotations

import weakref

import numpy as np
import pytest
import torch
from support.runs_on_ranks import on_ranks  # noqa: F401
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

import hpctrain
from hpctrain.checkpoint.tensor_file import PIECE_BYTES
from hpctrain.errors import MemoryShortage
from hpctrain.run.saving import host_memory
from hpctrain.run.saving.state_tree import encode

QUIET = ("run.curves=false", "run.progress=none")


class HostPeak(TorchDispatchMode):
    """Counts the host memory that operators of torch allocate."""

    def __init__(self):
        super().__init__()
        self.alive = self.peak = 0

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        result = operator(*args, **kwargs or {})
        given = {id(leaf.untyped_storage()) for leaf in tree_leaves((args, kwargs)) if torch.is_tensor(leaf)}
        for storage in (leaf.untyped_storage() for leaf in tree_leaves(result) if torch.is_tensor(leaf)):
            if storage.device.type == "cpu" and id(storage) not in given:
                self.add(storage.nbytes())
                weakref.finalize(storage, self.add, -storage.nbytes())
        return result

    def add(self, num_bytes):
        self.alive += num_bytes
        self.peak = max(self.peak, self.alive)


def large_state(device):
    numbers = torch.arange(2048 * 1100, dtype=torch.float32).reshape(2048, 1100).to(device)
    return {"plain": numbers, "strided": numbers.T, "half": numbers.bfloat16(), "both": numbers.T.bfloat16()}


def test_saves_and_resumes_copy_only_pieces(device, folder):
    state, loaded = large_state(device), {}
    with hpctrain.Run("script", *QUIET, dir=folder) as run, HostPeak() as saving:
        run.track(state=state)
        for _ in run.steps(1):
            run.step()
    with hpctrain.Run("script", *QUIET, dir=folder) as run, HostPeak() as resuming:
        run.track(state=loaded)
    assert max(saving.peak, resuming.peak) <= 3 * PIECE_BYTES
    assert all(torch.equal(loaded[name], tensor) for name, tensor in state.items())


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.complex128])
def test_any_range_of_the_bytes_of_a_tensor_can_be_read(device, dtype):
    numbers = torch.arange(24.0).to(dtype) * (1j if dtype.is_complex else 1)
    tensor = numbers.to(device).reshape(2, 3, 4).permute(2, 0, 1).conj()
    expected = tensor.cpu().resolve_conj().contiguous().reshape(-1).view(torch.uint8).numpy()
    values = encode(tensor, "tensor")["value"]
    for start, stop in [(0, 0), (0, 1), (3, 4), (5, 31), (12, 24), (17, 10**6)]:
        assert values[start:stop].tobytes() == expected[start:stop].tobytes()


def test_arrays_of_float16_come_back(folder):
    for start in (np.arange(3, dtype=np.float16), np.zeros(3, np.float16)):
        with hpctrain.Run("script", *QUIET, dir=folder) as run:
            run.track(array=start)
            for _ in run.steps(1):
                run.step()
    assert start.tolist() == [0, 1, 2]


@pytest.mark.emulated
def test_tracking_brings_nothing_to_the_host(emulator, device, folder):
    state = large_state(device)
    with hpctrain.Run("script", *QUIET, dir=folder) as run, emulator.counted() as counts:
        run.track(state=state)
    assert counts.bytes_to_host < 1000


def test_long_rows_are_copied_in_pieces_too(device, folder):
    wide = torch.arange(4e6).reshape(-1, 2).to(device).T
    with hpctrain.Run("script", *QUIET, dir=folder) as run, HostPeak() as saving:
        run.track(wide=wide)
        for _ in run.steps(1):
            run.step()
    assert saving.peak <= 3 * PIECE_BYTES
    with hpctrain.Run("script", *QUIET, dir=folder) as run:
        run.track(wide=(loaded := torch.zeros_like(wide)))
    assert torch.equal(loaded, wide)


def test_a_copy_that_a_limit_forbids_says_so(group, folder, monkeypatch):
    if group.rank == group.size - 1:
        monkeypatch.setattr(host_memory, "left_by_ulimits", lambda: 10**6)
    message = f"rank {group.size - 1} needs 24.8 MB of host memory for a copy, .* leaves it 1 MB"
    with hpctrain.Run("script", *QUIET, dir=folder) as run, pytest.raises(MemoryShortage, match=message):
        host_memory.make_room(run.world, run.saver, 8 * 10**6, "a copy")
