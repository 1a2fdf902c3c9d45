"""Arithmetic on 16-bit numbers in NumPy's memory. NumPy has no bfloat16: an array of uint16 holds its bits."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch

_BLOCK = 2**16  # elements: two blocks of float32 stay in the second-level cache


def as_numbers(array: np.ndarray) -> torch.Tensor:
    """The same memory."""
    tensor = torch.from_numpy(array)
    return tensor.view(torch.bfloat16) if array.dtype == np.uint16 else tensor


def mean_in_float32(sources: Sequence[np.ndarray], targets: Sequence[np.ndarray], divisor: float) -> None:
    """Write the sum of `sources`, in their order, over `divisor` to each of `targets`, which rounds it once.

    All are 1-D and of one length, in 16 or 32 bits; a target may be a source.
    """
    if len(sources) == divisor <= 2 and targets[0].dtype == sources[0].dtype:
        # One kernel, which also computes in float32, takes a third of the time of the loop below.
        first, last, result, *copies = map(as_numbers, (sources[0], sources[-1], *targets))
        mean = torch.lerp(first, last, 0.5, out=result) if divisor == 2 else result.copy_(first)
        for copy in copies:
            copy.copy_(mean)
        return
    total, term = torch.empty(2, min(_BLOCK, len(sources[0])), dtype=torch.float32, device="cpu")
    for blocks in zip(*(torch.split(as_numbers(array), _BLOCK) for array in (*sources, *targets)), strict=True):
        (first, *others), (result, *copies) = blocks[: len(sources)], blocks[len(sources) :]
        if (length := first.numel()) < _BLOCK:
            total, term = total[:length], term[:length]
        total.copy_(first)
        for block in others:
            total.add_(term.copy_(block))
        result.copy_(total.div_(divisor))
        for block in copies:
            block.copy_(result)
