"""Results of checks on a GPU that the host reads later, when they have arrived, so that it does not wait for them."""

from __future__ import annotations

from collections import deque
from itertools import takewhile
from typing import Any

import torch


class LateReads:
    """A queue of small tensors on their way to pinned memory."""

    def __init__(self) -> None:
        self._copies: deque[tuple[torch.Tensor, torch.cuda.Event]] = deque()

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy is empty: events cannot be copied."""
        return LateReads, ()

    def __len__(self) -> int:
        return len(self._copies)

    def add(self, tensor: torch.Tensor) -> None:
        """Queue the copy of a tensor on a GPU."""
        pinned = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu", pin_memory=True)
        pinned.copy_(tensor, non_blocking=True)
        self._copies.append((pinned, torch.cuda.current_stream(tensor.device).record_event()))

    def num_arrived(self) -> int:
        """How many `take` returns without a wait."""
        return len([*takewhile(lambda copy: copy[1].query(), self._copies)])

    def take(self, number: int | None = None) -> list[Any]:
        """Remove the oldest ones, by default those that have arrived; returns the `tolist` of each."""
        copies = [self._copies.popleft() for _ in range(self.num_arrived() if number is None else number)]
        for _, event in reversed(copies):
            if not event.query():
                event.synchronize()
        return [pinned.tolist() for pinned, _ in copies]
