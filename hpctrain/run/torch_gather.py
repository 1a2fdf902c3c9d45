"""The values of the global batch on every rank, with the gradient of one process."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from hpctrain.arrays.host_transfers import to_device
from hpctrain.collectives.calls import STABLE
from hpctrain.collectives.group import Group
from hpctrain.errors import ModelError
from hpctrain.run.batch_gather import agree_on_rows, no_numbers_error
from hpctrain.run.loading.batch_source import LoadedBatch
from hpctrain.run.replica_place import ReplicaPlace


def global_values(
    world: Group, values: Any, batch: LoadedBatch | None, place: ReplicaPlace, note: Callable[[str], None]
) -> torch.Tensor:
    """See `Run.gather`. All ranks. Raises ModelError."""
    if np.ma.isMaskedArray(values):  # a tensor has no mask
        if values.dtype.kind == "f":
            values = values.filled(np.nan)
        elif np.ma.is_masked(values):
            raise ModelError(
                f"run.gather() got a masked array of {values.dtype}, but gives a tensor, which has no mask: pass "
                "values.filled(-1), or convert it to floats, whose masked elements become NaN"
            )
    try:
        rows = torch.as_tensor(values)
    except (TypeError, ValueError, RuntimeError):
        raise no_numbers_error(values) from None
    has_gradient = rows.requires_grad and torch.is_grad_enabled()
    order, start, num_local, num_copies, _ = agree_on_rows(world, rows, batch, place, note, has_gradient=has_gradient)
    by_rank: torch.Tensor = _GatherRows.apply(rows[:num_local], world, place.is_first, start, num_copies)  # type: ignore[no-untyped-call,unused-ignore]
    return by_rank[to_device(torch.from_numpy(order), by_rank.device)]


class _GatherRows(torch.autograd.Function):
    """Concatenates the rows of the replicas. Those of this one begin at `start`."""

    @staticmethod
    def forward(ctx: Any, rows: torch.Tensor, world: Group, is_first: bool, start: int, num_copies: int) -> Any:
        ctx.world = world
        ctx.local_rows = slice(start, start + len(rows))
        ctx.num_copies = num_copies
        return world.all_gather((rows if is_first else rows[:0]).detach().contiguous())

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> Any:
        # Gradients of weights are averaged, so training minimises the mean of the replicas' losses. A row has a part in
        # each of these losses, whether they are all the same or not.
        total = _SumOfRanks.apply(gradient / ctx.num_copies, ctx.world)  # type: ignore[no-untyped-call,unused-ignore]
        return total[ctx.local_rows], None, None, None, None


class _SumOfRanks(torch.autograd.Function):
    """An all-reduce that can be differentiated, for second derivatives."""

    @staticmethod
    def forward(ctx: Any, values: torch.Tensor, world: Group) -> Any:
        ctx.world = world
        return world.all_reduce(values.detach().clone(memory_format=torch.contiguous_format), algorithm=STABLE)

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> Any:
        return _SumOfRanks.apply(gradient, ctx.world), None  # type: ignore[no-untyped-call,unused-ignore]
