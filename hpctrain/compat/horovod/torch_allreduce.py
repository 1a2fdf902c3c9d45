"""allreduce of tensors: blocking and asynchronous, in place or not, single and grouped.

A tensor that is reduced in place has the result after `synchronize`, and must not be used before.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import torch

from hpctrain.arrays.library import dtype_name
from hpctrain.compat.horovod.negotiation import Announcement
from hpctrain.compat.horovod.operations import all_reduce_operation
from hpctrain.compat.horovod.process_sets import ProcessSet, global_process_set
from hpctrain.compat.horovod.reduce_op import ReduceOp, Reduction, named_op
from hpctrain.compat.horovod.torch_compression import Compression, Compressor
from hpctrain.compat.horovod.torch_device_reductions import all_reduce
from hpctrain.compat.horovod.torch_handles import (
    Handle,
    Tensors,
    describe,
    device_handle,
    device_of,
    host_array,
    refuse,
    synchronize,
    with_gradient,
    write_back,
)


def grouped_allreduce_async_(
    tensors: Tensors,
    average: bool | None = None,
    name: str | None = None,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> Handle:
    """Start to combine several tensors over all ranks, in place. They become complete together.

    Args:
        tensors: a list of tensors, with the same length, shapes and dtypes on all ranks.
        average: an older form of `op`: True means Average, and False means Sum.
        name: identifies the operation on all ranks, which may then submit their operations in any order.
        op: Average (the default), Sum, Adasum, Min, Max or Product.
        prescale_factor, postscale_factor: multiply the numbers before and after they are combined.
        process_set: the ranks that take part, and that must all call this. Default: all ranks.

    Returns:
        A handle for `poll` and `synchronize`, which returns `tensors`.

    Raises ValueError if an operation with this `name` is in progress, and for a dtype that `op` does not support.
    """
    reduction = Reduction(named_op(op, average), process_set.membership.group.size, prescale_factor, postscale_factor)
    name = process_set.membership.negotiation.names.full("allreduce", name)
    if reduction.op is ReduceOp.Adasum and not all(tensor.is_floating_point() for tensor in tensors):
        raise refuse(process_set, "allreduce", name, f"op=Adasum needs floats, not {', '.join(map(describe, tensors))}")
    targets = [tensor.detach() for tensor in tensors]
    for target in targets:
        scale(target, prescale_factor)
    description = ", ".join(map(describe, targets))
    if device_of(targets, process_set):
        summands = [(dtype_name(target.dtype), target.numel()) for target in targets if reduction.op.is_sum]
        said = Announcement(name, "allreduce", f"{description}, {reduction}", summands, reduction.scaling)
        return device_handle(process_set, said, tensors, partial(all_reduce, reduction), in_place=True)
    arrays = [host_array(target) for target in targets]

    def result(_: None) -> Tensors:
        for array, target in zip(arrays, targets, strict=True):
            write_back(array, target)
        return tuple(tensors)

    return Handle(process_set, all_reduce_operation(name, description, arrays, reduction), result)


def grouped_allreduce_async(tensors: Tensors, *args: Any, **kwargs: Any) -> Handle:
    """Start to combine several tensors over all ranks, into new tensors.

    Args:
        tensors: a list of tensors, with the same length, shapes and dtypes on all ranks.
        args, kwargs: `average`, `name`, `op`, `prescale_factor`, `postscale_factor` and `process_set`, as in
            `grouped_allreduce_async_`.

    Returns:
        A handle for `poll` and `synchronize`, which returns the new tensors.
    """
    return grouped_allreduce_async_([copy_of(tensor) for tensor in tensors], *args, **kwargs)


def grouped_allreduce_(tensors: Tensors, *args: Any, **kwargs: Any) -> Tensors:
    """Combine several tensors over all ranks, in place.

    Args:
        tensors: a list of tensors, with the same length, shapes and dtypes on all ranks.
        args, kwargs: `average`, `name`, `op`, `prescale_factor`, `postscale_factor` and `process_set`, as in
            `grouped_allreduce_async_`.

    Returns:
        The same tensors.
    """
    done: Tensors = synchronize(grouped_allreduce_async_(tensors, *args, **kwargs))
    return done


def grouped_allreduce(
    tensors: Tensors,
    average: bool | None = None,
    name: str | None = None,
    compression: type[Compressor] = Compression.none,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> Tensors:
    """Combine several tensors over all ranks, by default to their average.

    Gradients flow back through the result, and are combined in the same way. Min, Max and Product have no gradient.

    Args:
        tensors: a list of tensors, with the same length, shapes and dtypes on all ranks.
        average: an older form of `op`: True means Average, and False means Sum.
        name: identifies the operation on all ranks, which may then submit their operations in any order.
        compression: `Compression.none`, or `Compression.fp16`, which rounds floats to 16 bits.
        op: Average (the default), Sum, Adasum, Min, Max or Product.
        prescale_factor, postscale_factor: multiply the numbers before and after they are combined.
        process_set: the ranks that take part, and that must all call this. Default: all ranks.

    Returns:
        A list of new tensors.
    """
    how = named_op(op, average), prescale_factor, postscale_factor, process_set

    def compute(*tensors: torch.Tensor) -> tuple[torch.Tensor, ...]:
        return tuple(synchronize(grouped_allreduce_async(tensors, None, name, *how)))

    def gradient(*gradients: torch.Tensor) -> Tensors:
        if not (how[0].is_sum or how[0] is ReduceOp.Adasum):
            raise NotImplementedError(f"allreduce with op={how[0].name} has no gradient: use Average or Sum")
        return grouped_allreduce(gradients, None, None, Compression.none, *how)

    compressed, dtypes = zip(*map(compression.compress, tensors), strict=True)
    done = with_gradient(compute, gradient, *compressed)
    return [compression.decompress(tensor, dtype) for tensor, dtype in zip(done, dtypes, strict=True)]


def allreduce_async_(tensor: torch.Tensor, *args: Any, **kwargs: Any) -> Handle:
    """Start to combine a tensor over all ranks, in place.

    Args:
        tensor: the numbers of this rank, with the same shape and dtype on all ranks.
        args, kwargs: `average`, `name`, `op`, `prescale_factor`, `postscale_factor` and `process_set`, as in
            `grouped_allreduce_async_`.

    Returns:
        A handle for `poll` and `synchronize`, which returns `tensor`.
    """
    return grouped_allreduce_async_([tensor], *args, **kwargs).then(_first)


def allreduce_async(tensor: torch.Tensor, *args: Any, **kwargs: Any) -> Handle:
    """Start to combine a tensor over all ranks, into a new tensor.

    Args:
        tensor: the numbers of this rank, with the same shape and dtype on all ranks.
        args, kwargs: `average`, `name`, `op`, `prescale_factor`, `postscale_factor` and `process_set`, as in
            `grouped_allreduce_async_`.

    Returns:
        A handle for `poll` and `synchronize`, which returns the new tensor.
    """
    return allreduce_async_(copy_of(tensor), *args, **kwargs)


def allreduce_(tensor: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
    """Combine a tensor over all ranks, in place.

    Args:
        tensor: the numbers of this rank, with the same shape and dtype on all ranks.
        args, kwargs: `average`, `name`, `op`, `prescale_factor`, `postscale_factor` and `process_set`, as in
            `grouped_allreduce_async_`.

    Returns:
        The same tensor.
    """
    return _first(grouped_allreduce_([tensor], *args, **kwargs))


def allreduce(tensor: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
    """Combine a tensor over all ranks, by default to its average. Gradients flow back through the result.

    Args:
        tensor: the numbers of this rank, with the same shape and dtype on all ranks.
        args, kwargs: `average`, `name`, `compression`, `op`, `prescale_factor`, `postscale_factor` and `process_set`,
            as in `grouped_allreduce`.

    Returns:
        A new tensor.
    """
    return _first(grouped_allreduce([tensor], *args, **kwargs))


def copy_of(tensor: torch.Tensor) -> torch.Tensor:
    """A contiguous one, without a gradient."""
    return tensor.detach().clone(memory_format=torch.contiguous_format)


def scale(tensor: torch.Tensor, factor: float) -> None:
    """Multiply in place; integers in float64, rounded towards zero, and half precision in float32."""
    if factor != 1:
        if tensor.dtype.is_complex or tensor.dtype in (torch.float32, torch.float64):
            tensor.mul_(factor)
        else:
            tensor.copy_(tensor.to(torch.float32 if tensor.is_floating_point() else torch.float64) * factor)


def _first(tensors: Tensors) -> torch.Tensor:
    return tensors[0]
