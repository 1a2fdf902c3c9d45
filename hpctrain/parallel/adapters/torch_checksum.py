"""A checksum of the bits of tensors, computed on their device. Integer sums are exact in any order."""

from __future__ import annotations

from collections.abc import Sequence

import torch

_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32}
_AT_A_TIME = 2**20
_ODD = 0x2545F4914F6CDD1D  # products with an odd number lose no difference when they overflow


def checksum(tensors: Sequence[torch.Tensor]) -> str:
    """It changes with any single element, and almost surely with several or with their order."""
    device = tensors[0].device
    length = min(_AT_A_TIME, 1 + sum(tensor.numel() for tensor in tensors) // 64)
    factors = torch.arange(1, length + 1, device=device) * _ODD
    factors = (factors ^ (factors >> 29)) * _ODD | 1
    total = factors.new_zeros(())
    for tensor in tensors:
        bits = tensor.detach().contiguous().view(-1).view(_INTEGERS[min(tensor.itemsize, 4)])
        for part in torch.split(bits, length):
            total = total * _ODD + (part.to(device) * factors[: len(part)]).sum()
    return str(total.item())
