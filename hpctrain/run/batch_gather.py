"""The values of the global batch on every rank, in its order. `torch_gather.py` adds the gradient."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpctrain.collectives.group import Group
from hpctrain.errors import ModelError
from hpctrain.run.batch_sums import as_numbers
from hpctrain.run.loading.batch_source import LoadedBatch
from hpctrain.run.loading.table import take_rows
from hpctrain.run.replica_place import ReplicaPlace


class _RankRows(NamedTuple):
    """What a rank tells the others of its values. `places` are in the global batch; a filler has none."""

    kind: str
    replica: int
    is_first: bool
    places: Sequence[int]
    are_samples: bool
    is_masked: bool


class GatheredRows(NamedTuple):
    """Where the rows of the ranks lie, once they are concatenated in the order of the ranks.

    Attributes:
        order: the indices that bring them into the order of the global batch.
        start, num_local: the first row of this replica, and the number of its rows without a filler.
        num_copies: the ranks of a replica.
        is_masked: whether some rank has a masked array.
    """

    order: np.ndarray
    start: int
    num_local: int
    num_copies: int
    is_masked: bool


def array_gather(
    world: Group, values: Any, batch: LoadedBatch | None, place: ReplicaPlace, note: Callable[[str], None]
) -> Any:
    """See `Run.gather`, for NumPy and CuPy. All ranks. Raises ModelError."""
    rows = as_numbers(values)
    if rows is None:
        raise no_numbers_error(values)
    gathered = agree_on_rows(world, rows, batch, place, note, is_masked=np.ma.isMaskedArray(values))
    num_sent = gathered.num_local if place.is_first else 0
    of_batch = take_rows(world.all_gather(rows[:num_sent]), gathered.order)
    if not gathered.is_masked:
        return of_batch
    mask = np.ma.getmaskarray(values)[:num_sent].astype(np.uint8)
    return np.ma.array(of_batch, mask=world.all_gather(mask)[gathered.order])


def no_numbers_error(values: Any) -> ModelError:
    """Return the error for values that cannot be converted to an array."""
    return ModelError(
        f"run.gather() got a {type(values).__name__} that is no array of numbers: gather each tensor by itself"
    )


def agree_on_rows(
    world: Group,
    values: Any,
    batch: LoadedBatch | None,
    place: ReplicaPlace,
    note: Callable[[str], None],
    *,
    has_gradient: bool = False,
    is_masked: bool = False,
) -> GatheredRows:
    """Compare the `values` of the ranks, of any library, and find their order. All ranks. Raises ModelError."""
    if not values.ndim:
        raise ModelError("run.gather() got a single number: pass a row for each sample, (samples, ...)")
    local = _describe(values, batch, place, has_gradient=has_gradient, is_masked=is_masked)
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
    is_masked = any(rows.is_masked for rows in of_ranks)
    return GatheredRows(order, start, len(local.places), world.size // len(senders), is_masked)


def _describe(
    values: Any, batch: LoadedBatch | None, place: ReplicaPlace, *, has_gradient: bool, is_masked: bool
) -> _RankRows:
    replica = place.replica
    length = 0 if batch and batch.is_filler else len(values)
    are_samples = batch is None or length == batch.num_samples
    places: Sequence[int] = range(replica.number, replica.number + length * replica.count, replica.count)
    if batch and batch.places is not None and are_samples:
        places = batch.places[:length]
    shape = ", ".join(["samples", *map(str, values.shape[1:])])
    kind = f"{values.dtype} of shape ({shape})"
    if has_gradient:  # the backward pass needs all ranks
        kind += " with a gradient"
    return _RankRows(kind, replica.number, place.is_first, places, are_samples, is_masked)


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
