"""`LateRead`: the result of a check on a GPU, which the host reads in a later step instead of waiting for it."""

from __future__ import annotations

from typing import Any

import numpy as np

from hpctrain.arrays.library import gpu_arrays_of, namespace_of, on_host, package_of

_MOST_POLLS = 16


class LateRead:
    """A few numbers on their way to the host. Those of CuPy stay on the GPU until the last poll."""

    def __init__(self, array: Any) -> None:
        """`array` is of any library, and is not changed afterwards."""
        self._array = array
        self._copied: Any = None
        self._polls_left = 0 if gpu_arrays_of(array) is None else _MOST_POLLS
        if self._polls_left and package_of(array) == "torch":
            torch = namespace_of(array)
            pinned = torch.empty(array.shape, dtype=array.dtype, device="cpu", pin_memory=True)
            self._array = pinned.copy_(array, non_blocking=True)
            self._copied = torch.cuda.current_stream(array.device).record_event()

    def poll(self) -> np.ndarray | None:
        """The numbers, or None if they have not arrived; after 16 such answers it waits."""
        if self._polls_left and not (self._copied and self._copied.query()):
            self._polls_left -= 1
            return None
        return self.read()

    def read(self) -> np.ndarray:
        """The numbers; waits if they have not arrived."""
        if self._copied and not self._copied.query():
            self._copied.synchronize()
        return on_host(self._array)
