"""`RunLoader`: the batches of a script, which continue where the checkpoint was written."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from numbers import Integral
from typing import TYPE_CHECKING, Any

from hpctrain.errors import DataError, SettingsError
from hpctrain.run.loading.batch_source import BatchSource, IndexedSource

if TYPE_CHECKING:
    from hpctrain.collectives.group import Group
    from hpctrain.run.script_loop import ScriptLoop


class RunLoader:
    """Yields this rank's part of each global batch; see `Run.loader`.

    Attributes:
        dataset, batch_size: as they were given.
        index: the number of the current batch in its pass, from 0. Unlike `enumerate` it is right in a continued run.
        global_size: the number of samples of all ranks in the current batch.
        is_last: whether the current batch is the last of its pass.
        is_filler: whether the current batch has only a sample of another rank, because none is left for this one.
    """

    def __init__(self, loop: ScriptLoop, source: BatchSource, dataset: Any, batch_size: int) -> None:
        self._loop = loop
        self.source = replace(source, order=loop.position.order) if isinstance(source, IndexedSource) else source
        self.dataset, self.batch_size = dataset, batch_size
        self.index, self.global_size, self.is_last, self._is_filler = -1, 0, False, False

    @property
    def is_filler(self) -> bool:
        """See the class."""
        self._loop.is_filler_handled = True
        return self._is_filler

    def __len__(self) -> int:
        if self.source.length is None:
            raise TypeError(f"the number of batches of a {type(self.dataset).__name__} is not known")
        return self.source.length

    def __iter__(self) -> Iterator[Any]:
        loop = self._loop
        traffic = loop.run.world.traffic
        current = loop.begin_pass(self.source)
        if not current.is_open:
            return
        is_alone = None  # whether the loop has done without other ranks for all batches so far
        try:
            with closing(
                self.source.batches(current.key, loop.replica(), current.num_batches, current.state)
            ) as batches:
                while not (loop.is_over and current.has_steps):
                    with loop.run.timer.section("data"):
                        batch = next(batches, None)
                    if batch is None:
                        break
                    current.advance(batch)
                    if is_alone and not batch.num_samples and not getattr(self.source, "is_poisson", False):
                        continue  # such a loop adds up its own sums, in which a filler would count
                    self.index, self.is_last = current.num_batches - 1, batch.is_last
                    self.global_size = batch.global_size
                    self._is_filler, before = not batch.num_samples, traffic.seconds
                    with loop.serving(current):
                        yield batch.data
                    is_alone = is_alone is not False and traffic.seconds == before
        finally:
            if hasattr(self.source, "ended") and (current.has_steps or (current.batch and current.batch.is_last)):
                self.source.ended = current.state
            current.is_open, current.batch, current.state = False, None, None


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
