"""Compression of tensors before they are reduced."""

from __future__ import annotations

from typing import Protocol

import torch


class Compressor(Protocol):
    """Converts a tensor, and converts the result back to the dtype that `compress` returned."""

    @staticmethod
    def compress(tensor: torch.Tensor) -> tuple[torch.Tensor, torch.dtype]:
        """The tensor to reduce instead of `tensor`, and the data that `decompress` needs."""

    @staticmethod
    def decompress(tensor: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
        """The result with the original dtype."""


class NoneCompressor:
    """Implements `Compressor`: changes nothing."""

    @staticmethod
    def compress(tensor: torch.Tensor) -> tuple[torch.Tensor, torch.dtype]:
        """The tensor itself."""
        return tensor, tensor.dtype

    @staticmethod
    def decompress(tensor: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
        """The tensor itself."""
        return tensor


class FP16Compressor:
    """Implements `Compressor`: floats as float16."""

    @staticmethod
    def compress(tensor: torch.Tensor) -> tuple[torch.Tensor, torch.dtype]:
        """Rounds floats, and returns other numbers unchanged."""
        return tensor.half() if tensor.dtype.is_floating_point else tensor, tensor.dtype

    @staticmethod
    def decompress(tensor: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
        """The same numbers with `dtype`."""
        return tensor.to(dtype)


class Compression:
    """The values for the argument `compression`: `Compression.none` and `Compression.fp16`.

    fp16 rounds the numbers as Horovod does, but the sums over ranks are computed in float32. NCCL sends long tensors in
    16 bits. On CPUs, fp16 saves no bytes; for that, use `hpctrain.distribute(model, optimizer, compression="fp16")`.
    """

    none = NoneCompressor
    fp16 = FP16Compressor
