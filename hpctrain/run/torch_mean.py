"""Means and sums over the global batch, of values of which each replica has those of its own samples."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf, nan
from typing import Any

import numpy as np
import torch

from hpctrain.arrays.host_transfers import as_scalar
from hpctrain.collectives.calls import STABLE
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.errors import ModelError
from hpctrain.run.batch_sums import SINGLE_NUMBER, invalid_weights, range_of_weights


def global_mean(world: Group, values: Any, weights: Any, *, is_filler: bool) -> tuple[torch.Tensor, Any]:
    """See `Run.mean`; also its divisor. Ranks of a replica count with the same values, which cancels. All ranks."""
    values = torch.as_tensor(values)
    if weights is None and not values.dim():
        raise ModelError(SINGLE_NUMBER)
    own, weight = summed(values), float(values.numel())
    if weights is not None:
        weights = torch.as_tensor(weights)
        weight = sum_of_weights(weights if own.is_cuda else weights.cpu(), invalid_weights)
    total, divisor = sums_over_ranks(world, [0.0, 0.0] if is_filler else [as_scalar(own), weight], own.device)
    divisor = torch.where(divisor == 0, inf, divisor) if own.is_cuda else divisor or inf
    # Gradients are averaged over replicas: with this factor, their mean is that over samples.
    mean = scaled(own, 0.0 if is_filler else world.size / divisor)
    mean.data.fill_(total / divisor)  # it is a product with a number, whose gradient does not need it
    return mean, divisor


def sum_of_weights(weights: torch.Tensor, error: Callable[[str], Exception]) -> Any:
    """See `as_scalar`. Raises `error` if one is negative or not finite; on a GPU the sum is then NaN."""
    weights = weights.detach()
    total, is_negative = as_scalar(weights.sum(dtype=torch.float64)), (weights < 0).any()
    if weights.is_cuda:
        return torch.where(is_negative | total.isinf(), nan, total)
    if is_negative or not total < inf:
        raise error(range_of_weights(weights))
    return total


def sums_over_ranks(group: Group, scalars: Sequence[Any], device: torch.device) -> Sequence[Any]:
    """Of results of `as_scalar`: on `device` if that is a GPU, and else floats. All ranks."""
    if device.type != "cuda":
        return [*group.all_reduce(np.array(scalars, np.float64), Op.SUM, STABLE).tolist()]
    zero = torch.zeros((), dtype=torch.float64, device=device)
    return [*group.all_reduce(torch.stack([zero + scalar for scalar in scalars]), Op.SUM)]


def scaled(total: torch.Tensor, factor: Any) -> torch.Tensor:
    """The product with a result of `as_scalar`, in the dtype of `total`."""
    return total.mul(factor.to(total.dtype) if torch.is_tensor(factor) else factor)


def global_sum(world: Group, values: Any, num_copies: float, *, is_filler: bool) -> torch.Tensor:
    """See `Run.sum`. `num_copies`: the ranks of a replica. All ranks."""
    values = torch.as_tensor(values).detach()
    kind = torch.float64 if values.is_floating_point() else torch.int64
    own = values.sum(0, dtype=kind) if values.dim() else values.to(kind, copy=True)
    total: torch.Tensor = world.all_reduce(torch.zeros_like(own) if is_filler else own.contiguous(), Op.SUM)
    return total / num_copies if kind.is_floating_point else total // round(num_copies)


def summed(values: torch.Tensor) -> torch.Tensor:
    """In at least 32 bits; bools and whole numbers in 64, so that counts are exact."""
    if not values.is_floating_point():
        return values.sum(dtype=torch.float64)
    return values.sum(dtype=torch.float32) if values.itemsize < 4 else values.sum()
