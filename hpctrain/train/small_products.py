"""A job whose matrix products are too small to gain from oneDNN keeps torch's kernels, which cost less to call."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from hpctrain.parallel.plan import Plan
from hpctrain.torch_support import kernels


def keep_torch_if_small(weights: Iterable[Any], plan: Plan, batch_size: int) -> None:
    """Decide by the parameters of the model, and by the samples of a step on all ranks."""
    # Where ranks must round alike, the choice must not depend on a rank's share of the model or the batch.
    if plan.gradient_sync.is_reproducible or plan.num_replicas < plan.world.size:
        return
    if not kernels.would_pay(weights, batch_size // plan.num_replicas):
        kernels.keep_torch()
