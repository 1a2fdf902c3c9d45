"""Chooses the source of batches for a data set and the arguments of a loader."""

from __future__ import annotations

from collections.abc import Callable
from numbers import Integral
from typing import TYPE_CHECKING, Any

from hpctrain.errors import DataError, SettingsError
from hpctrain.run.loading.batch_source import BatchSource, IndexedSource

if TYPE_CHECKING:
    from hpctrain.collectives.group import Group


def batch_source(
    dataset: Any,
    batch_size: int,
    *,
    seed: int,
    world: Group,
    note: Callable[[str], None],
    shuffle: bool | None,
    divided: bool,
    drop_last: bool,
    collate: Callable[[list[Any]], Any] | None,
    **options: Any,
) -> BatchSource:
    """See `Run.loader`. Raises SettingsError and DataError."""
    from hpctrain.run.loading.torch_reader import SampleReader
    from hpctrain.run.loading.torch_stream_source import StreamSource, is_stream

    if isinstance(batch_size, bool) or not isinstance(batch_size, Integral) or batch_size < 1:
        raise SettingsError(f"batch_size is {batch_size!r}, but must be the number of samples of all ranks in a step")
    name, common = type(dataset).__name__, {"seed": seed, "rank": world.rank, **options}
    if is_stream(dataset):
        if shuffle:
            note(f"shuffle=True has no effect on the {name}: a stream is read in its own order")
        divided = divided or getattr(dataset, "divided", False) is True
        return StreamSource(
            dataset, int(batch_size), collate, world, note=note, drop_last=drop_last, divided=divided, **common
        )
    if divided:
        raise SettingsError(
            f"divided=True is for an IterableDataset: each rank reads only its samples of a {name} anyway"
        )
    reader = SampleReader(dataset, collate, **common)
    shuffle = shuffle is None or shuffle
    source = IndexedSource(reader, num_samples_of(dataset), int(batch_size), seed, shuffle, drop_last)
    if not source.length:
        raise DataError(f"the {name} gives no batch: it has {source.description}")
    return source


def num_samples_of(dataset: Any) -> int:
    """Raises DataError unless it is a map-style data set."""
    if not (hasattr(dataset, "__len__") and hasattr(dataset, "__getitem__")):
        advice = "pass its dataset" if hasattr(dataset, "dataset") else "it needs __len__ and __getitem__, or __iter__"
        raise DataError(f"a {type(dataset).__name__} is no Dataset of torch: {advice}")
    return len(dataset)
