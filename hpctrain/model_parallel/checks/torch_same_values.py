"""Checks that the ranks which compute layers or samples together have the same targets or losses, up to rounding."""

from __future__ import annotations

from typing import Any

import torch

from hpctrain.errors import ModelError
from hpctrain.parallel.plan import Plan
from hpctrain.torch_support.tracing.torch_pytree import tensors_in

_ROUNDING = 1e-3  # ranks may compute the same targets with kernels that are not repeatable
SAME_BATCH_REMEDY = (
    "give all ranks of a replica the same batch. Leave seeding to hpctrain.Run, or seed by hpctrain.replica(model)[0], "
    "not by the rank; what only some ranks draw needs a generator of its own"
)


def check_same_values(plan: Plan, values: Any, mistake: str) -> None:
    """Raise ModelError on all ranks if those that split layers or samples have different values. All ranks."""
    if plan.placement.num_stages * plan.num_replicas >= plan.world.size:
        return  # no two ranks compute the same loss, so no GPU is waited for
    axes = plan.axes["tensor"], plan.axes["domain"]
    sketch, tolerance = _sketch(values)
    others = [other for axis in axes for other in axis.comm.gather_objects(sketch)]
    if any(plan.world.comm.gather_objects(any(abs(other - sketch) > tolerance for other in others))):
        raise ModelError(f"the ranks of a replica {mistake}: {SAME_BATCH_REMEDY}")


def _sketch(values: Any) -> tuple[float, float]:
    """A sum with irregular factors, which also changes with the order; and how far rounding may change it."""
    sketch = tolerance = 0.0
    for tensor in dense_tensors(values):
        flat = tensor.detach().cpu().real.flatten().float().nan_to_num(0.0, 0.0, 0.0)
        factors = torch.randn(len(flat), generator=torch.Generator().manual_seed(0), device="cpu")
        sketch += float((flat * factors).sum())
        rounding = 4 * torch.finfo(tensor.dtype).eps if tensor.is_floating_point() else 0.0
        tolerance += max(rounding, _ROUNDING) * float(flat.norm())
    return sketch, tolerance


def dense_tensors(samples: Any) -> list[torch.Tensor]:
    """The tensors in a nest that have values in the usual layout."""
    return [tensor for tensor in tensors_in(samples) if tensor.layout == torch.strided and not tensor.is_meta]
