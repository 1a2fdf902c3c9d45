"""Converts tensors for communication: contiguous, 1-D, in host memory."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from hpctrain.arrays.library import dtype_name, stream_of
from hpctrain.arrays.torch_arrays import is_plain


class Operand:
    """A tensor on the CPU or on a GPU, with any strides.

    Attributes:
        tensor: the caller's tensor.
        flat: its numbers, (numel,), in its own memory if possible.
    """

    def __init__(self, tensor: torch.Tensor, is_read: bool = True) -> None:
        """Without `is_read` its current values do not matter. Raises ValueError for tensors that cannot be sent."""
        if tensor.layout != torch.strided or tensor.device.type not in ("cpu", "cuda"):
            raise ValueError(
                f"the tensor is {tensor.layout} on {tensor.device}: use a dense tensor on the CPU or on a CUDA GPU"
            )
        self.tensor = tensor
        plain = tensor.data  # has its own version counter, as for NCCL, so autograd ignores the change
        self._is_own = is_plain(plain)
        if self._is_own:
            self.flat = plain.view(-1)
        elif is_read:
            self.flat = plain.to("cpu", copy=True, memory_format=torch.contiguous_format).view(-1)
        else:
            self.flat = torch.empty(plain.numel(), dtype=plain.dtype)
        self._stream = stream_of(tensor)

    def write_back(self) -> None:
        """Copy the numbers of `flat` to the tensor. Any thread may call."""
        if not self._is_own:
            with self._stream():
                self.tensor.data.copy_(self.flat.view(self.tensor.shape))


def listed(tensors: Sequence[torch.Tensor] | torch.Tensor) -> Sequence[torch.Tensor]:
    """Some of torch's own callers give a single one."""
    return [tensors] if isinstance(tensors, torch.Tensor) else tensors


def as_bytes(flat: torch.Tensor) -> torch.Tensor:
    """The same memory as bytes, for operations without arithmetic."""
    return flat.view(torch.uint8)


def describe(flat: torch.Tensor) -> str:
    """A description of what must be the same on all ranks for a tensor that is reduced."""
    return f"{flat.numel()} {dtype_name(flat.dtype)}"


def lengths(parts: Sequence[torch.Tensor]) -> str:
    """The same for a tensor for each rank."""
    counts = [part.numel() for part in parts]
    of = counts[0] if len(set(counts)) == 1 else counts
    return f"{of} {dtype_name(parts[0].dtype)} for each rank"


def check_alike(what: str, tensor: torch.Tensor, length: int | None, dtype: torch.dtype) -> None:
    """Raise ValueError if a tensor has another dtype or number of elements."""
    if tensor.dtype != dtype:
        raise ValueError(f"the {what} is {tensor.dtype}, and the input {dtype}")
    if length is not None and tensor.numel() != length:
        raise ValueError(f"the {what} has {tensor.numel()} elements, but must have {length}")


def check_count(what: str, parts: Sequence[Any], size: int) -> None:
    """Raise ValueError unless there is one for each of `size` ranks."""
    if len(parts) != size:
        raise ValueError(f"{len(parts)} {what} for {size} ranks")


def for_ranks(what: str, parts: Sequence[torch.Tensor], size: int, is_read: bool = True) -> list[Operand]:
    """The operands for one tensor for each of `size` ranks; without any, empty ones."""
    if parts:
        check_count(what, parts, size)
    return [Operand(part, is_read) for part in parts or [torch.empty(0)] * size]


def for_root(root: int, tensor: torch.Tensor, size: int, is_read: bool = True) -> list[Operand]:
    """The operands if only rank `root` has a tensor; empty ones for all others."""
    return [Operand(tensor if rank == root else torch.empty(0), is_read) for rank in range(size)]


def root_of(opts: Any, size: int) -> int:
    """The root in the options of a collective; some callers in torch pass the rank itself instead."""
    root = int(getattr(opts, "rootRank", opts or 0))
    if not 0 <= root < size:
        raise ValueError(f"no rank {root} in a group of {size}")
    return root


def equal_parts(size: int, flat: torch.Tensor) -> Sequence[torch.Tensor]:
    """A tensor in equal parts for `size` ranks; raises ValueError if its length is not a multiple."""
    if flat.numel() % size:
        raise ValueError(f"{flat.numel()} elements cannot be divided evenly among {size} ranks")
    return flat.view(size, -1).unbind()


def rows(what: str, whole: Operand, sizes: Sequence[int], size: int) -> Sequence[torch.Tensor]:
    """This number of rows of a tensor for each of `size` ranks, as bytes; without `sizes`, equal numbers.

    Raises ValueError if these are not all its rows.
    """
    num_rows = whole.tensor.shape[0] if whole.tensor.dim() else 1
    if not sizes:
        if num_rows % size:
            raise ValueError(f"the first axis of the {what}, {num_rows}, is not a multiple of the {size} ranks")
        sizes = [num_rows // size] * size
    check_count(f"split sizes of the {what}", sizes, size)
    if sum(sizes) != num_rows:
        raise ValueError(f"split sizes {list(sizes)} of the {what} do not add up to its first axis, {num_rows}")
    row_bytes = whole.flat.nbytes // max(1, num_rows)
    return torch.split(as_bytes(whole.flat), [length * row_bytes for length in sizes])
