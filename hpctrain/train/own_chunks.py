"""With `data.order="chunks"`, a rank computes only the samples of its own chunks. Some training depends on that."""

from __future__ import annotations

from typing import Any

from hpctrain.job.settings import Parallel
from hpctrain.job.strategies import STRATEGY_FACTS
from hpctrain.nn.batch_norm import BatchNorm
from hpctrain.parallel.memory import is_torch


def what_needs_alike_ranks(parallel: Parallel, model: Any) -> str:
    """The part of a job that assumes that all ranks see similar samples; empty if there is none."""
    if not STRATEGY_FACTS[parallel.strategy].is_exact or parallel.consistency != "synchronous":
        return f"parallel.strategy={parallel.strategy}"
    if not is_torch(model):
        return "BatchNorm" if model and any(isinstance(layer, BatchNorm) for layer in model.modules()) else ""
    from torch import nn

    kinds = nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d
    return "BatchNorm" if any(isinstance(layer, kinds) for layer in model.modules()) else ""
