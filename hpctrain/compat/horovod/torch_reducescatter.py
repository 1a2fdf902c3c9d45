"""reducescatter of tensors: like allreduce, but each rank gets only a block of rows."""

from __future__ import annotations

from functools import partial

import numpy as np
import torch

from hpctrain.collectives.reduce_scatter import reduce_scatter_steps
from hpctrain.comm.communicator import Communicator, Steps
from hpctrain.compat.horovod.negotiation import Announcement, HorovodInternalError, Operation
from hpctrain.compat.horovod.process_sets import ProcessSet, global_process_set
from hpctrain.compat.horovod.reduce_op import ReduceOp, Reduction
from hpctrain.compat.horovod.torch_allreduce import copy_of, scale
from hpctrain.compat.horovod.torch_compression import Compression, Compressor
from hpctrain.compat.horovod.torch_device_reductions import reduce_scatter
from hpctrain.compat.horovod.torch_gather_broadcast import grouped_allgather
from hpctrain.compat.horovod.torch_handles import (
    Handle,
    Tensors,
    describe,
    device_handle,
    device_of,
    host_array,
    new_tensor,
    refuse,
    synchronize,
    with_gradient,
)
from hpctrain.layout.blocks import blocks
from hpctrain.layout.segments import segments


def grouped_reducescatter_async(
    tensors: Tensors,
    name: str | None = None,
    op: ReduceOp = ReduceOp.Average,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> Handle:
    """Start `grouped_reducescatter`, and return without waiting for its result.

    Args:
        tensors: a list of tensors, with the same length, shapes and dtypes on all ranks.
        name: identifies the operation on all ranks, which may then submit their operations in any order.
        op: Average, Sum, Min, Max or Product.
        process_set: the ranks that take part, and that must all call this. Default: all ranks.
        prescale_factor, postscale_factor: multiply the numbers before and after they are combined.

    Returns:
        A handle for `poll` and `synchronize`, which returns new tensors with the rows of this rank.

    Raises ValueError for a tensor without rows, and HorovodInternalError for Adasum, which needs whole tensors.
    """
    name = process_set.membership.negotiation.names.full("reducescatter", name)
    if not all(tensor.dim() for tensor in tensors):
        raise refuse(process_set, "reducescatter", name, "a tensor without dimensions has no rows to scatter")
    if op is ReduceOp.Adasum:
        problem = "op=Adasum needs whole tensors: use allreduce"
        raise HorovodInternalError(str(refuse(process_set, "reducescatter", name, problem)))
    group = process_set.membership.group
    reduction = Reduction(op, group.size, prescale_factor, postscale_factor)
    said = Announcement(name, "reducescatter", f"{', '.join(map(describe, tensors))}, {reduction}")
    copies = [copy_of(tensor) for tensor in tensors]
    for copy in copies:
        scale(copy, prescale_factor)
    if device_of(copies, process_set):
        return device_handle(process_set, said, copies, partial(reduce_scatter, reduction))
    arrays = [host_array(copy) for copy in copies]

    def steps(comm: Communicator) -> Steps[list[np.ndarray]]:
        own = []
        for array in arrays:
            parts = [array[cut] for cut in blocks(len(array), comm.size)]
            yield from reduce_scatter_steps(comm, [segments(part.reshape(-1)) for part in parts], op.pairwise)
            own.append(parts[comm.rank].copy())
            reduction.scaling.apply(own[-1])
        return own

    def result(own: list[np.ndarray]) -> Tensors:
        return tuple(new_tensor(array, tensor) for array, tensor in zip(own, tensors, strict=True))

    return Handle(process_set, Operation(said, steps), result)


def grouped_reducescatter(
    tensors: Tensors,
    name: str | None = None,
    compression: type[Compressor] = Compression.none,
    op: ReduceOp = ReduceOp.Average,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> Tensors:
    """Combine several tensors over all ranks, and give each rank one block of the rows of each result.

    If the rows cannot be divided evenly, the first ranks get one row more. Gradients flow back through the result.

    Args:
        tensors: a list of tensors, with the same length, shapes and dtypes on all ranks.
        name: identifies the operation on all ranks, which may then submit their operations in any order.
        compression: `Compression.none`, or `Compression.fp16`, which rounds floats to 16 bits.
        op: Average, Sum, Min, Max or Product.
        process_set: the ranks that take part, and that must all call this. Default: all ranks.
        prescale_factor, postscale_factor: multiply the numbers before and after they are combined.

    Returns:
        New tensors with the rows of this rank.

    Raises ValueError for a tensor without rows, and HorovodInternalError for Adasum, which needs whole tensors.
    """

    def compute(*tensors: torch.Tensor) -> tuple[torch.Tensor, ...]:
        how = name, op, process_set, prescale_factor, postscale_factor
        return tuple(synchronize(grouped_reducescatter_async(tensors, *how)))

    def gradient(*gradients: torch.Tensor) -> Tensors:
        if not op.is_sum:
            raise NotImplementedError(f"reducescatter with op={op.name} has no gradient: use Average or Sum")
        num_ranks = process_set.membership.group.size if op is ReduceOp.Sum else 1
        factor = num_ranks * prescale_factor * postscale_factor
        return grouped_allgather([gradient * factor for gradient in gradients], process_set=process_set)

    compressed, dtypes = zip(*map(compression.compress, tensors), strict=True)
    done = with_gradient(compute, gradient, *compressed)
    return [compression.decompress(tensor, dtype) for tensor, dtype in zip(done, dtypes, strict=True)]


def reducescatter_async(
    tensor: torch.Tensor,
    name: str | None = None,
    op: ReduceOp = ReduceOp.Average,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> Handle:
    """Start `reducescatter`, and return without waiting for its result.

    Args:
        tensor: the numbers of this rank, with the same shape and dtype on all ranks.
        name: identifies the operation on all ranks, which may then submit their operations in any order.
        op: Average, Sum, Min, Max or Product.
        process_set: the ranks that take part, and that must all call this. Default: all ranks.
        prescale_factor, postscale_factor: multiply the numbers before and after they are combined.

    Returns:
        A handle for `poll` and `synchronize`, which returns the rows of this rank.
    """
    how = name, op, process_set, prescale_factor, postscale_factor
    return grouped_reducescatter_async([tensor], *how).then(lambda tensors: tensors[0])


def reducescatter(
    tensor: torch.Tensor,
    name: str | None = None,
    compression: type[Compressor] = Compression.none,
    op: ReduceOp = ReduceOp.Average,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> torch.Tensor:
    """Combine a tensor over all ranks, and give each rank one block of the rows of the result.

    If the rows cannot be divided evenly, the first ranks get one row more. Gradients flow back through the result.

    Args:
        tensor: the numbers of this rank, with the same shape and dtype on all ranks.
        name: identifies the operation on all ranks, which may then submit their operations in any order.
        compression: `Compression.none`, or `Compression.fp16`, which rounds floats to 16 bits.
        op: Average, Sum, Min, Max or Product.
        process_set: the ranks that take part, and that must all call this. Default: all ranks.
        prescale_factor, postscale_factor: multiply the numbers before and after they are combined.

    Returns:
        A new tensor with the rows of this rank.

    Raises ValueError for a tensor without rows, and HorovodInternalError for Adasum, which needs whole tensors.
    """
    how = name, compression, op, process_set, prescale_factor, postscale_factor
    return grouped_reducescatter([tensor], *how)[0]
