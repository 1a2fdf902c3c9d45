"""Reductions of tensors on their device, with the results that arrays in host memory get. None reads a number."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from hpctrain.arrays.torch_arrays import TorchArrays
from hpctrain.collectives.group import Group
from hpctrain.compat.horovod.adasum import partners
from hpctrain.compat.horovod.reduce_op import ReduceOp, Reduction
from hpctrain.compat.horovod.sums import ScaleFactors
from hpctrain.layout.blocks import block
from hpctrain.torch_support import internals

_ARRAYS = TorchArrays()
_SHORTEST_MESSAGE_BYTES = 1 << 16  # shorter messages to every rank are not worth the bytes that they save


def fused_sum(group: Group, tensors: Sequence[torch.Tensor], scaling: ScaleFactors) -> None:
    """Sum tensors of one dtype as one array, in place."""
    flats = [_ARRAYS.flat(tensor, widen=False) for tensor in tensors]
    whole = flats[0] if len(flats) == 1 else torch.cat(flats)
    is_half = whole.dtype in (torch.float16, torch.bfloat16)
    if is_half and whole.nbytes >= group.size * _SHORTEST_MESSAGE_BYTES and group.transport(whole):
        # Each rank sums a block in float32, so only 16 bits travel.
        arrived = torch.stack(group.all_to_all(whole.tensor_split(group.size)))
        total = group.all_gather(_scaled(arrived.sum(0, dtype=torch.float32), scaling).to(whole.dtype))
    else:
        total = _scaled(group.all_reduce(_ARRAYS.flat(whole)), scaling).to(whole.dtype)
    if total.data_ptr() != tensors[0].data_ptr():
        parts = zip(torch.split(total, [len(flat) for flat in flats]), tensors, strict=True)
        internals.foreach_copy(list(tensors), [part.view(tensor.shape) for part, tensor in parts])


def all_reduce(reduction: Reduction, group: Group, tensor: torch.Tensor) -> torch.Tensor:
    """In place."""
    flat = _ARRAYS.flat(tensor)
    total = _adasum(group, flat) if reduction.op is ReduceOp.Adasum else group.all_reduce(flat, reduction.op.pairwise)
    _ARRAYS.write_back(_scaled(total, reduction.scaling), tensor)
    return tensor


def reduce_scatter(reduction: Reduction, group: Group, tensor: torch.Tensor) -> torch.Tensor:
    """A new tensor with this rank's block of rows; `tensor` is undefined afterwards."""
    flat, op = _ARRAYS.flat(tensor), reduction.op.pairwise
    if len(tensor) % group.size:
        own = group.all_reduce(flat, op).view(tensor.shape)[block(len(tensor), group.size, group.rank)]
    else:
        own = group.reduce_scatter(flat, op).view(len(tensor) // group.size, *tensor.shape[1:])
    return _scaled(own, reduction.scaling).to(tensor.dtype, copy=True)


def _scaled(tensor: torch.Tensor, scaling: ScaleFactors) -> torch.Tensor:
    """`ScaleFactors.apply` for a tensor."""
    is_integer = not (tensor.is_floating_point() or tensor.is_complex())
    if scaling.factor != 1:
        factor = scaling.factor / scaling.divisor
        return tensor.copy_(tensor.double() * factor) if is_integer else tensor.mul_(factor)
    if scaling.divisor == 1:
        return tensor
    if is_integer:
        return tensor.copy_(tensor.long().div(scaling.divisor, rounding_mode="trunc"))
    return tensor.div_(scaling.divisor)


def _adasum(group: Group, flat: torch.Tensor) -> torch.Tensor:
    """See `adasum.py`."""
    if not len(flat):
        return flat
    transport = group.transport(flat)
    for partner, share in partners(group.rank, group.size):
        if partner > group.rank:
            other = torch.empty_like(flat)
            if transport:
                transport.exchange(receives=[(other, partner)]).wait()
            else:
                group.recv(other, partner)
            _combine(flat, other, share)
        elif transport:
            transport.exchange(sends=[(flat, partner)]).wait()
        else:
            group.send(flat, partner)
    group.broadcast(flat)
    return flat


def _combine(first: torch.Tensor, second: torch.Tensor, share: float) -> None:
    """`adasum` into `first`, without a branch on the numbers."""
    largest = torch.stack([first.abs().max(), second.abs().max()]).double()
    a, b = first.double() / largest[0], second.double() / largest[1]
    common, ratio = a @ b, largest[1] / largest[0]
    overlaps = torch.stack([share * common * ratio / (a @ a), (1 - share) * common / ratio / (b @ b)])
    weights = torch.where(largest.all(), 1 - overlaps, 1.0).to(first.dtype)
    first.mul_(weights[0]).add_(second * weights[1])
