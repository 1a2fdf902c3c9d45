"""The norm of the gradient of a whole model, of which each rank has a part; gradient clipping."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from hpctrain.arrays.library import library_of
from hpctrain.comm.operation import Op
from hpctrain.parallel.data.weight_partition import ReplicatedPartition
from hpctrain.parallel.plan import Plan

_TO_NORM = 1e-6  # as in torch.nn.utils.clip_grad_norm_, so that results stay the same


def gradient_norm(plan: Plan, gradients: Sequence[Any]) -> float:
    """The Euclidean norm of the whole gradient, bitwise identical on every rank. All ranks.

    `gradients`: 1-D arrays for what this rank's optimizer updates. If several stages, or several ranks on
    `plan.parts_axis`, have the same parameter, only one of them includes it.
    """
    norms = np.array([library_of(gradient).norm(gradient) for gradient in gradients])
    squares = norms * norms
    # first over a stage, because each divides its weights in its own way
    if not isinstance(plan.partition, ReplicatedPartition):
        squares = np.array([plan.gradient_sync.add_owners(float(squares.sum()))])
    # Sorted by size, so that the bits of the sum do not depend on where the model is cut.
    square = np.sort(plan.axes["pipeline"].all_gather(squares)).sum(keepdims=True)
    return math.sqrt(plan.axes[plan.parts_axis].all_reduce(square, Op.SUM)[0])


def norm_of_whole(gradients: Sequence[Any]) -> float:
    """The Euclidean norm of a gradient that this rank has all of, in 1-D arrays."""
    return math.hypot(*(library_of(gradient).norm(gradient) for gradient in gradients))


def scale_down(
    plan: Plan, gradients: Sequence[Any], counted: Sequence[Any], clip_norm: float, left_scale: float = 1.0
) -> float:
    """Divide gradients by the loss scale, and clip them if `clip_norm` is not 0, in place. All ranks.

    Returns their norm before clipping. `counted`: see `gradient_norm`. `left_scale`: a further factor of the
    gradients, by which the optimizer divides them.
    """
    scale = plan.precision.loss_scale
    norm = gradient_norm(plan, counted) / scale / left_scale
    factor = (_clipping_factor(norm, clip_norm) if clip_norm else 1.0) / scale
    if factor != 1.0:
        for gradient in gradients:
            gradient *= factor
    return norm


def clip_the_rest(
    buffers: Sequence[Any], owned: Sequence[slice], clipped: Sequence[Any], norm: float, clip_norm: float
) -> None:
    """After `scale_down`, also clip what a loop can read of the gradient buffers, but this rank does not update.

    `clipped`: their `owned` parts, or copies of these with more bits.
    """
    if (factor := _clipping_factor(norm, clip_norm)) != 1.0:
        for buffer, own, gradient in zip(buffers, owned, clipped, strict=False):
            for rest in [buffer[: own.start], buffer[own.stop :]] if gradient.dtype == buffer.dtype else [buffer]:
                rest *= factor


def _clipping_factor(norm: float, clip_norm: float) -> float:
    return min(1.0, clip_norm / (norm + _TO_NORM))


def sum_of_norms(plan: Plan, gradients: Sequence[Any]) -> float:
    """A number that is finite if the averaged gradients on this rank are, and their squares, which optimizers compute.

    `gradients`: 1-D arrays for what its optimizer updates. With a loss scale it is always 0: `Precision` handles
    overflows.
    """
    if plan.precision.scales:
        return 0.0
    with np.errstate(over="ignore", invalid="ignore"):
        means = plan.gradient_sync.reduced_gradients(gradients)
        return sum((library_of(its).norm(its) for its in means), 0.0)
