"""`HostBuffer`: host memory into which many arrays of a GPU are copied, with one wait for all of them."""

from __future__ import annotations

import mmap
import weakref
from typing import Any

import numpy as np

from hpctrain.arrays.library import device_arrays_of, on_host, package_of
from hpctrain.errors import EnvironmentProblem


class HostBuffer:
    """Its `memory` is pinned at the first copy from a GPU. That is slow, so keep the buffer for later copies."""

    def __init__(self, num_bytes: int, *, for_gpu: bool) -> None:
        """Raises MemoryError or OSError."""
        # A shared mapping, because Linux copies private pinned pages into each loader worker that is forked.
        self.memory = np.frombuffer(mmap.mmap(-1, num_bytes), np.uint8) if for_gpu else np.empty(num_bytes, np.uint8)
        self._may_pin = for_gpu
        self._is_pinned = False
        self._arriving: dict[tuple[str, int], Any] = {}  # the last array of each library and GPU

    def fetch(self, array: Any, target: np.ndarray) -> None:
        """Start to copy an array of a GPU into `target`, a part of `memory` with the shape and dtype of `on_host`."""
        if self._may_pin:
            self._pin(array)
        if not self._is_pinned:
            target[...] = on_host(array)
        elif target.size:
            arrays = device_arrays_of(array)
            with arrays.on_gpu_of(array):
                arrays.start_copy(arrays.flat(array), target.reshape(-1))
            self._arriving[package_of(array), arrays.device(array)] = array

    def wait(self) -> None:
        """Return when all copies have arrived."""
        while self._arriving:
            _, array = self._arriving.popitem()
            device_arrays_of(array).ready(array)

    def _pin(self, array: Any) -> None:
        self._may_pin = False
        arrays = device_arrays_of(array)
        try:
            unpin = arrays.copies(arrays.device(array)).pin(self.memory)
        except EnvironmentProblem:  # copies are slower then, which is no reason to lose a checkpoint
            return
        self._is_pinned = True
        # The argument keeps the memory mapped until CUDA has let go of it.
        weakref.finalize(self, lambda memory: unpin(), self.memory).atexit = False
