"""Host memory that gathered weights and temporary gradient buffers use in turn, step after step.

New pages from the system cost more than the exchange of a bucket. The C library's heap could keep them, but small
arrays cut up its holes, so it may grow to the size of the whole model. This region holds only buckets.
"""

from __future__ import annotations

from functools import cached_property
from weakref import WeakValueDictionary

import numpy as np
import torch

from hpctrain.arrays.alignment import ALIGNMENT, aligned


class BucketMemory:
    """A bucket takes the first gap that is long enough, so the pages at the end stay untouched and need no memory."""

    def __init__(self, capacity_bytes: int) -> None:
        self.capacity_bytes = capacity_bytes
        self._in_use: WeakValueDictionary[int, np.ndarray] = WeakValueDictionary()  # by their first byte

    @cached_property
    def _region(self) -> np.ndarray:
        region = np.empty(self.capacity_bytes + ALIGNMENT, np.uint8)
        return region[-region.ctypes.data % ALIGNMENT :]

    def empty(self, length: int, *, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        """As `torch.empty`, which serves GPUs and whatever does not fit. Its place is free when its last view is."""
        num_bytes, start = length * dtype.itemsize, 0
        for first, used in sorted(self._in_use.items()):
            if start + num_bytes <= first:
                break
            start = first + aligned(len(used))
        if device.type != "cpu" or not length or start + num_bytes > self.capacity_bytes:
            return torch.empty(length, dtype=dtype, device=device)
        memory = self._in_use[start] = self._region[start : start + num_bytes]
        return torch.frombuffer(memory, dtype=dtype)
