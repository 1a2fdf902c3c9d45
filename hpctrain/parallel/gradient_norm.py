"""The norm of the gradient of a whole model, of which each rank has a part; gradient clipping.

On a device, norms and factors stay there, so that the host does not wait.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import numpy as np

from hpctrain.arrays.library import device_arrays_of, library_of, namespace_of, package_of
from hpctrain.collectives.calls import STABLE
from hpctrain.comm.operation import Op
from hpctrain.parallel.data.weight_partition import ReplicatedPartition, ShardedPartition
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.wide_gradients import WideGradients
from hpctrain.torch_support import internals

_TO_NORM = 1e-6  # as in torch.nn.utils.clip_grad_norm_, so that results stay the same

Number = Any
"""A float, or a 0-D float64 array on a device."""
LocalNorms = Any
"""A list with the norm of each bucket; on a device, the sum of their squares as a `Number`."""


def stays_on_device(plan: Plan) -> bool:
    """Whether norms do. Reproducible sums need the fixed order of the host."""
    return plan.device_array is not None and not plan.gradient_sync.is_reproducible


def on_device(plan: Plan) -> AbstractContextManager[object]:
    """Context for the functions of this module: CuPy computes on the current GPU, not on that of its arrays."""
    like = plan.device_array
    return nullcontext() if like is None else device_arrays_of(like).on_gpu_of(like)


def local_norms(plan: Plan, gradients: Sequence[Any]) -> LocalNorms:
    """What this rank contributes to `gradient_norm`. This is the pass over the gradients.

    `gradients`: 1-D arrays for what this rank's optimizer updates. If several stages, or several ranks on
    `plan.parts_axis`, have the same parameter, only one of them includes it.
    """
    if stays_on_device(plan):
        with on_device(plan):
            return _sum_of_squares(plan.device_array, gradients)
    return [library_of(gradient).norm(gradient) for gradient in gradients]


def gradient_norm(plan: Plan, local: LocalNorms) -> Number:
    """The Euclidean norm of the whole gradient, bitwise identical on every rank. All ranks."""
    if stays_on_device(plan):
        is_divided = plan.execution_mode.together and not isinstance(plan.partition, ReplicatedPartition)
        total = local / (plan.partition.num_groups if isinstance(plan.partition, ShardedPartition) else 1)
        for axis in (*["data"] * is_divided, "pipeline", plan.parts_axis):
            plan.axes[axis].all_reduce(total.reshape(1), Op.SUM, STABLE)
        return total**0.5
    norms = np.array(local)
    squares = norms * norms
    # first over a stage, because each divides its weights in its own way
    if not isinstance(plan.partition, ReplicatedPartition):
        squares = np.array([plan.gradient_sync.add_owners(float(squares.sum()))])
    # Sorted by size, so that the bits of the sum do not depend on where the model is cut.
    if plan.placement.num_stages > 1:
        squares = plan.axes["pipeline"].all_gather(squares)
    square = np.sort(squares).sum(keepdims=True)
    return math.sqrt(plan.axes[plan.parts_axis].all_reduce(square, Op.SUM, STABLE)[0])


def norm_of_whole(plan: Plan, gradients: Sequence[Any]) -> Number:
    """The Euclidean norm of a gradient that this rank has all of, in 1-D arrays."""
    if stays_on_device(plan):
        return _sum_of_squares(plan.device_array, gradients) ** 0.5
    return math.hypot(*(library_of(gradient).norm(gradient) for gradient in gradients))


def _sum_of_squares(like: Any, gradients: Sequence[Any]) -> Number:
    """On the device of `like`. Each norm is computed in float32 at least."""
    xp, gradients = namespace_of(like), [gradient for gradient in gradients if len(gradient)] or [like]
    if package_of(like) == "cupy":
        wide = map(device_arrays_of(like).flat, gradients)
        return xp.stack([(gradient * gradient).sum() for gradient in wide]).sum(dtype=np.float64)
    found = []
    for dtype in dict.fromkeys(gradient.dtype for gradient in gradients):  # one kernel for each
        alike = [gradient.detach() for gradient in gradients if gradient.dtype == dtype]
        found += internals.foreach_norm(alike, 2, xp.promote_types(dtype, xp.float32))
    norms = xp.stack(found).double()
    return (norms * norms).sum()


def clipping_factor(norm: Number, clip_norm: float) -> Number:
    """At most 1; it is 1 for a norm that is NaN, and if `clip_norm` is 0."""
    if clip_norm in (0, math.inf):
        return 1.0
    ratio = clip_norm / (norm + _TO_NORM)
    return min(1.0, ratio) if not package_of(ratio) else namespace_of(ratio).where(ratio < 1, ratio, 1.0)


def multiply(gradients: Iterable[Any], factor: Number) -> None:
    """In place."""
    if not package_of(factor) and factor == 1.0:
        return
    if isinstance(gradients, WideGradients):
        gradients.multiply(factor)
    else:
        for gradient in filter(len, gradients):
            gradient *= factor


def not_updated(buffers: Sequence[Any], owned: Sequence[slice], updated: Sequence[Any]) -> Iterator[Any]:
    """What a loop can read of the gradient buffers, but this rank's optimizer does not get.

    `updated`: arrays with the dtypes in which the optimizer gets their `owned` parts.
    """
    for buffer, own, gradient in zip(buffers, owned, updated, strict=False):
        yield from [buffer[: own.start], buffer[own.stop :]] if gradient.dtype == buffer.dtype else [buffer]
