"""The values of the global batch on every rank, with the gradient of one process."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from hpctrain.arrays.host_transfers import to_device
from hpctrain.collectives.calls import STABLE
from hpctrain.collectives.group import Group
from hpctrain.errors import ModelError
from hpctrain.run.loading.batch_source import LoadedBatch
from hpctrain.run.replica_place import ReplicaPlace


class _RankRows(NamedTuple):
    """What a rank tells the others of its values. `places` are in the global batch; a filler has none."""

    kind: str
    replica: int
    is_first: bool
    places: Sequence[int]
    are_samples: bool


def global_values(
    world: Group, values: Any, batch: LoadedBatch | None, place: ReplicaPlace, note: Callable[[str], None]
) -> torch.Tensor:
    """See `Run.gather`. All ranks. Raises ModelError."""
    values = _as_rows(values)
    local = _describe(values, batch, place)
    of_ranks = world.comm.gather_objects(local)
    senders = {rows.replica: rows for rows in of_ranks if rows.is_first}
    _check(of_ranks, senders)

    places = np.concatenate([np.array(rows.places, np.int64) for rows in senders.values()])
    order = places.argsort(kind="stable")
    if not all(rows.are_samples for rows in of_ranks):
        order = np.arange(len(places))
        note("run.gather() did not get one row for each sample, so the order of its rows depends on the ranks")
    replicas = np.repeat([*senders], [len(rows.places) for rows in senders.values()])
    start = int(np.argmax(replicas == local.replica)) if len(local.places) else 0
    num_copies = world.size // len(senders)
    by_rank: torch.Tensor = _GatherRows.apply(values[: len(local.places)], world, local.is_first, start, num_copies)  # type: ignore[no-untyped-call]
    return by_rank[to_device(torch.from_numpy(order), by_rank.device)]


def _as_rows(values: Any) -> torch.Tensor:
    try:
        rows = torch.as_tensor(values)
    except (TypeError, ValueError, RuntimeError):
        raise ModelError(
            f"run.gather() got a {type(values).__name__} that is no array of numbers: gather each tensor by itself"
        ) from None
    if not rows.dim():
        raise ModelError("run.gather() got a single number: pass a row for each sample, (samples, ...)")
    return rows


def _describe(values: torch.Tensor, batch: LoadedBatch | None, place: ReplicaPlace) -> _RankRows:
    replica = place.replica
    length = 0 if batch and not batch.num_samples else len(values)
    are_samples = batch is None or length == batch.num_samples
    places: Sequence[int] = range(replica.number, replica.number + length * replica.count, replica.count)
    if batch and batch.places is not None and are_samples:
        places = batch.places[:length]
    shape = ", ".join(["samples", *map(str, values.shape[1:])])
    kind = f"{values.dtype} of shape ({shape})"
    if values.requires_grad and torch.is_grad_enabled():  # the backward pass needs all ranks
        kind += " with a gradient"
    return _RankRows(kind, replica.number, place.is_first, places, are_samples)


def _check(of_ranks: Sequence[_RankRows], senders: dict[int, _RankRows]) -> None:
    for rank, rows in enumerate(of_ranks):
        if rows.kind != of_ranks[0].kind:
            raise ModelError(
                f"run.gather() got {of_ranks[0].kind} on rank 0, and {rows.kind} on rank {rank}: only the number of "
                "samples may differ, so pad other axes to a fixed length"
            )
        if len(rows.places) != len(senders[rows.replica].places):
            raise ModelError(
                f"run.gather() got {len(rows.places)} rows on rank {rank}, and {len(senders[rows.replica].places)} on "
                "another rank of its replica: select samples with hpctrain.replica(model), not by the rank"
            )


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
        total = _SumOfRanks.apply(gradient / ctx.num_copies, ctx.world)  # type: ignore[no-untyped-call]
        return total[ctx.local_rows], None, None, None, None


class _SumOfRanks(torch.autograd.Function):
    """An all-reduce that can be differentiated, for second derivatives."""

    @staticmethod
    def forward(ctx: Any, values: torch.Tensor, world: Group) -> Any:
        ctx.world = world
        return world.all_reduce(values.detach().clone(memory_format=torch.contiguous_format), algorithm=STABLE)

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> Any:
        return _SumOfRanks.apply(gradient, ctx.world), None  # type: ignore[no-untyped-call]
