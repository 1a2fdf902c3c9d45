"""A tensor as an array of a checkpoint, without a copy of the whole tensor."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch

from hpctrain.checkpoint.tensor_file import Values
from hpctrain.layout.shards import boxes_in_order


def stored_values(value: torch.Tensor) -> Values:
    """Return its numbers, or its bytes in one dim if their dtype is not stored as such. They follow later changes."""
    tensor = value.detach()
    is_computed = type(value).__torch_dispatch__ is not torch.Tensor.__torch_dispatch__
    if is_computed or type(tensor) is not torch.Tensor:  # its pieces could need other ranks, which read other pieces
        tensor = tensor.clone().cpu()
    as_bytes = tensor.itemsize > 8 or (tensor.is_floating_point() and tensor.itemsize < 4)
    if not tensor.is_cpu or tensor.is_conj() or (as_bytes and not tensor.is_contiguous()):
        return _CopiedInPieces(tensor, as_bytes=as_bytes)
    return _as_stored(tensor, as_bytes=as_bytes).numpy()


def _as_stored(tensor: torch.Tensor, *, as_bytes: bool) -> torch.Tensor:
    tensor = tensor.resolve_conj()
    if as_bytes:
        tensor = tensor.contiguous().reshape(-1).view(torch.uint8)
    return tensor


class _CopiedInPieces:
    """Implements `GpuValues`: only the rows that are read are copied to the host."""

    def __init__(self, tensor: torch.Tensor, *, as_bytes: bool) -> None:
        self._tensor = tensor
        self._as_bytes = as_bytes
        self.shape = (tensor.nbytes,) if as_bytes else tuple(tensor.shape)
        self.dtype = _as_stored(torch.empty(0, dtype=tensor.dtype, device="cpu"), as_bytes=as_bytes).numpy().dtype
        self.gpu_library = "torch" if tensor.is_cuda else ""

    def __getitem__(self, rows: Any) -> np.ndarray:
        return self.part(rows).cpu().numpy()

    def part(self, rows: Any) -> torch.Tensor:
        tensor = self._tensor
        if not self._as_bytes:
            return _as_stored(tensor[rows].contiguous(), as_bytes=False)
        start, stop, _ = (slice(None) if rows is ... else rows).indices(tensor.nbytes)
        if start >= stop:
            return tensor.new_empty(0, dtype=torch.uint8)
        # The bytes may begin and end within a number, and the numbers within a row.
        first, skipped = divmod(start, tensor.itemsize)
        boxes = boxes_in_order(tensor.shape, (), first, -(-stop // tensor.itemsize))
        numbers = torch.cat([tensor[box].resolve_conj().reshape(-1) for box in boxes])
        return _as_stored(numbers, as_bytes=True)[skipped : skipped + stop - start]

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        return np.asarray(self[...], dtype)
