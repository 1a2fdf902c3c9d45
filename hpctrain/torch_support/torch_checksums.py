"""Checksums of the bits of tensors, by which ranks compare samples and weights."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any
from zlib import crc32

import torch

from hpctrain.arrays.host_transfers import to_device
from hpctrain.torch_support.tracing.torch_pytree import tensors_in

_ODD = 0x2545F4914F6CDD1D
_WORDS = {1: torch.uint8, 2: torch.int16}


def checksum(samples: Any) -> int:
    """A checksum of all inputs of a module."""
    found = 0
    for tensor in tensors_in(samples):
        tensor = torch.func.debug_unwrap(tensor)  # under `vmap`, all samples
        found = crc32(tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data, found)
    return found


def num_writes(tensor: torch.Tensor) -> int:
    """Its version, which counts changes in place, except those through `.data` and in inference mode."""
    return 0 if tensor.is_inference() else tensor._version


def weights_checksum(tensors: Sequence[torch.Tensor]) -> str:
    """Return a checksum of their bits, which is computed on their GPU."""
    length = 2**16 + sum(tensor.numel() for tensor in tensors) // 1024  # each element takes 16 bytes meanwhile
    parts = [part for tensor in tensors for part in torch.split(tensor.reshape(-1), length)]
    return str(device_checksum(parts, tensors[0].device).item())


def device_checksum(samples: Any, device: torch.device) -> torch.Tensor:
    """Another checksum, 0-D int64 on a GPU: a sum of the bits with odd, scattered factors, modulo 2**64."""
    total = torch.zeros((), dtype=torch.int64, device=device)
    for tensor in tensors_in(samples):
        flat = to_device(torch.func.debug_unwrap(tensor).detach(), device).contiguous().view(-1)
        bits = flat.as_strided(flat.shape, (1,)).view(_WORDS.get(flat.itemsize, torch.int32))
        factors = torch.arange(1, len(bits) + 1, device=device).mul_(_ODD)
        total = total * _ODD + factors.bitwise_xor_(factors >> 29).bitwise_or_(1).mul_(bits).sum()
    return total
