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

_MOST_KEPT_SHARE = 0.05  # of the memory that a rank can spare: forecasts leave a fifth for such things
_NUM_LASTING_ARRAYS = 4  # weights, gradients, and the two moments of Adam


def affordable_capacity(model_bytes: int, shard_bytes: int, free_bytes: float) -> int:
    """`free_bytes`: before the rank has allocated its shard. One that barely holds its shard keeps nothing."""
    spare_bytes = max(0, free_bytes - _NUM_LASTING_ARRAYS * shard_bytes)
    # At worst, the region holds all weights, all gradients, and gaps between them.
    return int(min(3 * model_bytes, _MOST_KEPT_SHARE * spare_bytes))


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
