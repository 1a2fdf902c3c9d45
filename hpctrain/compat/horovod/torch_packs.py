"""Packs: small gradients on the CPU travel as one tensor, because a negotiation for each takes longer than its sum."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from zlib import crc32

import torch

_SMALL_BYTES = 1 << 16  # larger gradients are sent alone and without a copy, as soon as they are computed
_PACK_BYTES = 1 << 20


def packs_of(parameters: Sequence[torch.Tensor], names: Mapping[torch.Tensor, str]) -> list[list[torch.Tensor]]:
    """Lists of small parameters with one dtype. The names decide, since ranks may list parameters in any order."""
    packs: list[list[torch.Tensor]] = []
    num_bytes = 0
    small = [parameter for parameter in parameters if parameter.numel() * parameter.itemsize <= _SMALL_BYTES]
    for parameter in sorted(small, key=lambda parameter: (str(parameter.dtype), names[parameter])):
        num_bytes += parameter.numel() * parameter.itemsize
        if not packs or packs[-1][0].dtype != parameter.dtype or num_bytes > _PACK_BYTES:
            packs.append([])
            num_bytes = parameter.numel() * parameter.itemsize
        packs[-1].append(parameter)
    return [pack for pack in packs if len(pack) > 1]


def describe_packs(packs: Sequence[Sequence[torch.Tensor]], names: Mapping[torch.Tensor, str]) -> str:
    """What ranks must agree on. The sum of a pack compares only its total length."""
    layout = [[(names[parameter], *parameter.shape) for parameter in pack] for pack in packs]
    return f"checksum of the names and shapes of small parameters: {crc32(ascii(layout).encode())}"


@torch.no_grad()
def packed(gradients: Sequence[torch.Tensor]) -> torch.Tensor:
    """A copy of all their numbers."""
    return torch.cat([gradient.reshape(-1) for gradient in gradients])


@torch.no_grad()
def unpack(pack: torch.Tensor, gradients: Sequence[torch.Tensor]) -> None:
    """Copy the numbers back."""
    for gradient, numbers in zip(
        gradients, pack.split_with_sizes([gradient.numel() for gradient in gradients]), strict=True
    ):
        gradient.copy_(numbers.view_as(gradient))
