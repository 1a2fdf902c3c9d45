"""What ranks tell each other about the batch of `forward_backward`, for any library: its samples and their weights."""

from __future__ import annotations

from collections.abc import Iterable
from importlib import import_module
from itertools import chain
from math import inf
from typing import Any

import numpy as np

from hpctrain.arrays.host_transfers import read_scalars
from hpctrain.arrays.library import package_of
from hpctrain.collectives.calls import STABLE
from hpctrain.comm.operation import Op
from hpctrain.errors import ModelError
from hpctrain.parallel.plan import Plan

_ROUNDING = 1e-6  # of sums that ranks with other threads or devices have computed


def agree_on_samples(plan: Plan, inputs: Iterable[Any], targets: Iterable[Any], kind: int) -> tuple[int, int]:
    """The number of samples in these arrays, and a `kind` of inputs that is the same on all stages of this replica.

    All ranks. Raises ModelError if the ranks of one replica have different samples.
    """
    lengths = [[len(array) if array.ndim else 0 for array in arrays] for arrays in (inputs, targets)]
    num_samples = max(lengths[0], default=0)
    others = (length for length in chain(*lengths) if length != num_samples)
    num_targets = next(others, num_samples if lengths[1] else 0)
    counts = np.array([-num_samples, num_samples, -num_targets, num_targets, kind])
    for axis in ("pipeline", "tensor", "domain"):
        plan.axes[axis].all_reduce(counts, Op.MAX)
    fewest, most, fewest_targets, most_targets, kind = counts.tolist()
    if -fewest != most:
        raise ModelError(
            f"the ranks of a replica got {-fewest} to {most} samples, but must compute the same: select them "
            "with hpctrain.replica(model)"
        )
    if not -fewest_targets == most_targets == most:
        raise ModelError(
            f"forward_backward() got {most} inputs and {most_targets} targets: all tensors must have the same "
            "number of samples, (n, ...), because they are divided into micro-batches"
        )
    return num_samples, kind


def sample_ids(plan: Plan, num_samples: int) -> np.ndarray:
    """The places of this replica's samples in the global batch, if replicas take them in turn."""
    return plan.part_of_batch(plan.axes["data"])[0] + plan.num_replicas * np.arange(num_samples)


def global_sums(plan: Plan, num_samples: int, weights: Any, key: int = 0) -> tuple[int, float, int]:
    """The number of samples of all replicas, and the divisor of their loss; inf instead of 0, so that the mean is 0.

    The third result is the sum of each rank's `key`: it brings them rank 0's key for the random numbers of stages.
    All ranks. Raises ModelError on all of them, unless all with samples have valid weights, or none has any.
    """
    total, problem = (0.0, "") if weights is None else _sum(weights, num_samples)
    counts = [weights is not None, weights is None and num_samples > 0, bool(problem)]
    is_first = not any(plan.axes[axis].rank for axis in ("pipeline", "tensor", "domain"))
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


def _sum(weights: Any, num_samples: int) -> tuple[float, str]:
    """The sum, and what is wrong with them."""
    if weights.shape[:1] != (num_samples,):
        return (
            0.0,
            f"{num_samples} samples, and weights of shape {tuple(weights.shape)} instead of ({num_samples}, ...)",
        )
    total, is_negative = read_scalars(
        [weights.sum(dtype=import_module(package_of(weights)).float64), (weights < 0).any()]
    )
    if not total < inf or is_negative:
        return 0.0, f"weights from {float(weights.min()):.6g} to {float(weights.max()):.6g}"
    return total, ""
