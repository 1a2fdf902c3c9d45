"""The divisor of the summed loss in `forward_backward`: the samples of the global batch, or their `weights`."""

from __future__ import annotations

from math import inf

import numpy as np
import torch

from hpctrain.arrays.host_transfers import read_scalars
from hpctrain.collectives.calls import STABLE
from hpctrain.comm.operation import Op
from hpctrain.errors import ModelError
from hpctrain.model_parallel.pipeline.torch_keyed_draws import next_key
from hpctrain.parallel.plan import Plan

_ROUNDING = 1e-6  # of sums that ranks with other threads or devices have computed


def global_sums(plan: Plan, num_samples: int, weights: torch.Tensor | None) -> tuple[int, float, int]:
    """The number of samples of all replicas, and the divisor of their loss; inf instead of 0, so that the mean is 0.

    The same sum over ranks brings them rank 0's key for the random numbers of stages, which is the third result.
    All ranks. Raises ModelError on all of them, unless all with samples have valid weights, or none has any.
    """
    total, problem = (0.0, "") if weights is None else _sum(torch.as_tensor(weights).detach(), num_samples)
    counts = [weights is not None, weights is None and num_samples > 0, bool(problem)]
    is_first = not any(plan.axes[axis].rank for axis in ("pipeline", "tensor", "domain"))
    key = next_key() if plan.placement.num_stages > 1 and not plan.world.rank else 0
    numbers = np.array([*counts, total, total * is_first, num_samples * is_first, key])
    sums = plan.world.all_reduce(numbers, Op.SUM, STABLE)
    num_with, num_without, num_invalid, of_all, of_first, global_size, key = sums.tolist()
    if not num_with:
        return int(global_size), global_size or inf, int(key)
    if num_invalid:
        problem = next(filter(None, plan.world.comm.gather_objects(problem)))
        raise ModelError(f"forward_backward() got {problem}: pass finite weights of at least 0 for each sample")
    if num_without:
        raise ModelError(
            f"{num_with:.0f} ranks passed weights to forward_backward(), and {num_without:.0f} with samples did not: "
            "pass them on all ranks, also on all stages"
        )
    per_replica = plan.axes["pipeline"].size * plan.axes["tensor"].size * plan.axes["domain"].size
    if abs(of_all - per_replica * of_first) > _ROUNDING * of_all:
        raise ModelError(
            "the ranks of a replica passed different weights to forward_backward(), but must pass the same: select "
            "them like the inputs, with hpctrain.replica(model)"
        )
    return int(global_size), of_first or inf, int(key)


def _sum(weights: torch.Tensor, num_samples: int) -> tuple[float, str]:
    """The sum, and what is wrong with them."""
    if weights.shape[:1] != (num_samples,):
        return (
            0.0,
            f"{num_samples} samples, and weights of shape {tuple(weights.shape)} instead of ({num_samples}, ...)",
        )
    total, is_negative = read_scalars([weights.sum(dtype=torch.float64), (weights < 0).any()])
    if not total < inf or is_negative:
        return 0.0, f"weights from {float(weights.min()):.6g} to {float(weights.max()):.6g}"
    return total, ""
