"""Means and sums over the global batch, of values of which each replica has those of its own samples."""

from __future__ import annotations

from math import inf
from typing import Any

import numpy as np
import torch

from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.errors import ModelError


def global_mean(world: Group, values: Any, weights: Any, *, is_filler: bool) -> torch.Tensor:
    """See `Run.mean`. Ranks of the same replica count with the same values, which cancels. All ranks."""
    values = torch.as_tensor(values)
    if weights is None and not values.dim():
        raise ModelError(
            "run.mean() got a single number, which may be a mean already, and ranks can have different numbers of "
            'samples: pass a value for each sample, e.g. with reduction="none"; or a sum and its weight, '
            "run.mean(total, count)"
        )
    if weights is None:
        weight = float(values.numel())
    else:
        weights = torch.as_tensor(weights).detach()
        weight = float(weights.sum(dtype=torch.float64))
        if not 0 <= weight < inf or bool((weights < 0).any()):
            raise ModelError(
                f"run.mean() got weights from {float(weights.min()):.6g} to {float(weights.max()):.6g}: pass finite "
                "weights of at least 0"
            )
    own = _summed(values)
    mine = np.zeros(2) if is_filler else np.array([own.item(), weight])
    total, divisor = world.all_reduce(mine, Op.SUM).tolist()
    divisor = divisor or inf
    # Gradients are averaged over replicas: with this factor, their mean is that over samples.
    return _with_value(total / divisor, own * (0.0 if is_filler else world.size / divisor))


def global_sum(world: Group, values: Any, num_copies: float, *, is_filler: bool) -> torch.Tensor:
    """See `Run.sum`. `num_copies`: the ranks of a replica. All ranks."""
    values = torch.as_tensor(values).detach()
    kind = torch.float64 if values.is_floating_point() else torch.int64
    own = values.sum(0, dtype=kind) if values.dim() else values.to(kind, copy=True)
    total: torch.Tensor = world.all_reduce(torch.zeros_like(own) if is_filler else own.contiguous(), Op.SUM)
    return total / num_copies if kind.is_floating_point else total // round(num_copies)


def _summed(values: torch.Tensor) -> torch.Tensor:
    """In at least 32 bits; bools and whole numbers in 64, so that counts are exact."""
    if not values.is_floating_point():
        return values.sum(dtype=torch.float64)
    return values.sum(dtype=torch.float32) if values.itemsize < 4 else values.sum()


def _with_value(value: float, source: torch.Tensor) -> torch.Tensor:
    """`source` with exactly this value, and its own gradient."""
    source.data.fill_(value)  # it is a product with a number, whose gradient does not need it
    return source
